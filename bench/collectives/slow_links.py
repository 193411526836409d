"""`algorithms --slow-links`: the default beside the fastest named algorithm, the bound and plain sockets."""

import socket
import statistics
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import numpy as np
from harness.command import say
from harness.hosts import bits, bytes_sent, run_forks
from harness.targets import Targets

import pycoll
from pycoll._core import own_hosts
from pycoll.base.quantities import parse_seconds

NETWORKS = ("4:20mbit", "16:20mbit", "4:20mbit:20ms", "8:20mbit:20ms")
CALLS = ("allreduce", "allgather", "broadcast", "allreduce elias:2")
NAMED = ("ring", "tree", "circulant", "pairwise", "halving", "multilevel")
SECONDS = (0.1, 0.4)  # Each array is as long as the link carries in one of these.
PAYLOAD = 1448 / 1514  # of a full Ethernet frame
TURNS, PORT = 3, 29600
Row = dict[str, Any]


def measure(network: str) -> list[Row]:
    """network: HOSTS:RATE, and perhaps :DELAY one way."""
    hosts, rate, *rest = network.split(":")
    delay = parse_seconds(rest[0]) if rest else 0.0
    body = partial(_run_rank, bits(rate) / 8 * PAYLOAD, delay)
    return [{"network": network} | row for row in run_forks(range(int(hosts)), body, 900, rate, *rest)[0]]


def show(row: Row) -> None:
    times, own = row["seconds"], row["seconds"][row["default"]]
    best = min(times, key=times.get)
    bare = f"  over plain sockets {own / row['sockets']:.2f}" if row["sockets"] else ""
    what = f"{row['network']:14} {row['call']:17} {row['bytes'] >> 10:6} KiB  {row['default']:9}"
    ratios = f"over the bound {own / row['bound']:.2f}  over {best:10} {regret(row):.2f}"
    say(f"{what} {ratios}  sent {row['sent']:.2f}{bare}")


def regret(row: Row) -> float:
    return row["seconds"][row["default"]] / min(row["seconds"].values())


def check(rows: Sequence[Row], targets: Targets) -> None:
    regrets = list(map(regret, rows))
    targets.check("share within 1.15 of the fastest", statistics.mean(each <= 1.15 for each in regrets), least=0.9)
    targets.check("worst ratio to the fastest", max(regrets), most=1.5)
    bounds = [row["seconds"][row["default"]] / row["bound"] for row in rows]
    targets.check("geometric mean over the bound", statistics.geometric_mean(bounds), most=1.3)
    sent = [row["sent"] for row in rows if " " in row["call"]]
    targets.check("most sent with a codec, over its nominal bytes", max(sent), most=1.3)
    if bare := [row["seconds"][row["default"]] / row["sockets"] for row in rows if row["sockets"]]:
        targets.check("worst ratio to plain sockets", max(bare), most=1.15)


def _run_rank(rate: float, delay: float, _: int) -> list[Row]:
    with pycoll.init(transport="tcp") as comm:
        rows = [compare(comm, call, int(seconds * rate), delay) for call in CALLS for seconds in SECONDS]
        for row in rows:
            row["bound"] = delay + row["nominal"] / rate
        if delay:
            longest = rows[len(SECONDS) - 1]
            times = (_time_sockets(comm, longest["bytes"], delay, name) for name in ("cubic", "bbr"))
            longest["sockets"] = min(times)
        return rows


def compare(comm: pycoll.Communicator, call: str, nominal: int, delay: float) -> Row:
    """Times a call whose busiest link has to carry `nominal` bytes. Raises AssertionError if a result is wrong."""
    (name, _, codec), others = call.partition(" "), 1 - 1 / comm.size
    passes = {"allreduce": 2 * others, "allgather": others, "broadcast": 1}[name]
    chunk = int(nominal / (0.25 if codec else 4) / passes / comm.size)
    base = np.random.default_rng(0).standard_normal(chunk * comm.size, np.float32)
    wanted = base * (comm.size + 1) * comm.size / 2 if name == "allreduce" else base

    def timed(algo: str | None) -> tuple[float, float]:
        x, options = base * (comm.rank + 1), {"algo": algo} | ({"codec": codec} if codec else {})
        own = base[comm.rank * chunk :][:chunk]
        run = partial(comm.allgather, own, out=x) if name == "allgather" else partial(getattr(comm, name), x)
        result = _timed(comm, partial(run, **options), delay)
        if np.linalg.norm(x - wanted) > (0.8 if codec else 1e-5) * np.linalg.norm(wanted):
            raise AssertionError(f"{call} by {algo or 'default'} gave a wrong result on rank {comm.rank}")
        return result

    timed(None)  # Two short calls follow the timed one.
    default = comm.events()[-3]["algorithm"]
    algos = [None, *(algo for algo in NAMED if algo in pycoll.algorithms(name) and algo != default and not codec)]
    turns = np.array([[timed(algo) for algo in algos] for _ in range(1 + TURNS)])
    medians = np.median(turns[1:], axis=0)
    seconds = {algo or default: float(each) for algo, each in zip(algos, medians[:, 0], strict=True)}
    row = {"call": call, "bytes": base.nbytes, "nominal": nominal, "default": default, "seconds": seconds}
    return row | {"sent": float(medians[0, 1]) * PAYLOAD / nominal, "sockets": None}


def _timed(comm: pycoll.Communicator, call: Callable[[], object], delay: float) -> tuple[float, float]:
    """The seconds from a common start to the last rank's end, and the most bytes that a host sent meanwhile."""
    begin = comm.allreduce(np.array([time.monotonic() + 0.02 + 5 * delay]), "max")[0]  # The hosts share one clock.
    time.sleep(max(0, begin - time.monotonic()))
    before = bytes_sent()
    call()
    seconds = comm.allreduce(np.array([time.monotonic() - begin]), "max")[0]
    sent = np.array([float(bytes_sent() - before)])
    return float(seconds), float(comm.allreduce(sent, "max")[0])


def _time_sockets(comm: pycoll.Communicator, nbytes: int, delay: float, congestion: str) -> float:
    """Moves the bytes of an all-reduce in two shots, with one connection for each pair, and adds nothing."""
    with socket.create_server(("", PORT), backlog=comm.size) as listener, ThreadPoolExecutor(comm.size) as pool:
        listener.settimeout(60)
        hosts = comm.allgather_object(own_hosts("eth0")[0])
        peers = [socket.create_connection((host, PORT)) for host in hosts[: comm.rank]]
        peers += [listener.accept()[0] for _ in range(comm.rank + 1, comm.size)]
        for peer in peers:
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, congestion.encode())
        chunk = bytes(nbytes // comm.size)

        def two_shots() -> None:
            for _ in range(2):
                sends = [pool.submit(peer.sendall, chunk) for peer in peers]
                if any(len(peer.recv(len(chunk), socket.MSG_WAITALL)) < len(chunk) for peer in peers):
                    raise ConnectionError("a peer has closed its socket")
                for send in sends:
                    send.result()

        times = [_timed(comm, two_shots, delay)[0] for _ in range(1 + TURNS)]
        for peer in peers:
            peer.close()
    return statistics.median(times[1:])

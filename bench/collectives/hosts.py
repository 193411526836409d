"""In-place float32 all-reduce between hosts over rate-limited links: pycoll compared with MPI and Gloo.

    sudo .venv/bin/python bench/run.py hosts --hosts 2,4 --rates 1gbit,10gbit --mpi .venv --mpi .venv-mpich

    sudo .venv/bin/python bench/run.py hosts --rates 100mbit --delay 25ms --loss 0.1% --congestion cubic --sizes 64K,16M

    sudo .venv/bin/python bench/run.py hosts --hosts 2 --rates 1gbit --flow-rate 250mbit --sizes 16M

    sudo .venv/bin/python bench/run.py hosts --hosts 8 --rates 1gbit --delay 20ms --init 9

Hosts are network namespaces of this machine (tools/hosts), so it needs root and iproute2. For each number of hosts and
rate they are made, and every MPI starts its ranks on them once: in those processes pycoll and the MPI's own allreduce
take turns. For each size it prints

    bound   ms, 2(P-1)/P x bytes / rate for P hosts: what the link would allow without headers
    mpi     the MPI's own allreduce (mpi4py)
    tcp     pycoll over its own TCP
    gloo    torch's, where there is torch
    pycoll  over that MPI, as it chooses; then every algorithm asked for

Times are medians over turns, in ms, and in brackets how much of the bound they reach: above 100 % where the shaper's
burst (128 KiB, at 10gbit 1 MiB) lets a short message through faster than the rate. Every contestant's result is
checked. "tcp" is what plain TCP reaches between these hosts, all sending and receiving at once. The
hosts share the cores of this machine, so at a high rate these are the limit. --rates none: links are not held to any.

--init times pycoll.init() instead, in forks that start together and have imported pycoll. It prints the medians of the
slowest rank's seconds, and of the processor seconds and TCP connection attempts of all ranks together.

JSON: {"schema": "pycoll-hosts/1", "environment", "settings", "results": [{"hosts", "per_host", "rate", "mpi", "bytes",
"bound_us", "tcp_gbits" (payload, each way), "tcp_round_us", "wrong", "us": {contestant: us}}]}
With --init, a result is {"hosts", "per_host", "rate", "seconds", "cpu_seconds", "dials"}.
"""

import argparse
import json
import multiprocessing
import statistics
import subprocess
import sys
import time
from math import inf, sqrt
from pathlib import Path
from typing import Any

from harness.command import fail, parser_with_json
from harness.document import save, settings_of
from harness.hosts import Forks, Hosts, bits, output_of, require_hosts, run_on_each
from harness.launch import rank_command

from pycoll import init
from pycoll.cli.bench.options import parse_sizes

SECONDS = {"ms": 1e-3, "us": 1e-6}
PACKET = 1448 * 8  # bits of payload
CALLS = 8  # that hosts_rank.py makes at least, of each size by each contestant


def main() -> None:
    args = parse()
    require_hosts()
    results: list[dict[str, Any]] = []
    for count in args.hosts:
        for rate in args.rates:
            with Hosts(count, rate, args.delay, args.loss) as hosts:
                shape(hosts, args)
                if args.init:
                    results.append(time_init(hosts, args))
                    continue
                tcp, around = plain_tcp(hosts, args)
                print(f"# {count} hosts, {rate}: tcp {tcp:.3f} Gbit/s each way, 8 bytes go round in {around:.1f} us")
                for prefix in args.mpi:
                    for row in allreduce(hosts, prefix, args):
                        row |= {"tcp_gbits": tcp, "tcp_round_us": around}
                        show(row)
                        results.append(row)
    settings = settings_of(args) | {"mpi": [prefix.name for prefix in args.mpi]}
    save(args.json, "pycoll-hosts/1", settings=settings, results=results)
    if any(row.get("wrong") for row in results):
        fail("wrong results")


def parse() -> argparse.Namespace:
    parser = parser_with_json(__doc__)
    add = parser.add_argument
    add(
        "--hosts",
        type=lambda text: [int(n) for n in text.split(",")],
        default="2,4",
        help="comma-separated host counts",
    )
    add("--per-host", type=int, default=1, help="ranks per host")
    add("--rates", type=lambda text: text.split(","), default="1gbit,10gbit", help="comma-separated link rates")
    add("--delay", default="", help="one-way delay, such as 25ms")
    add("--loss", default="", help="packet loss, such as 0.1%%; needs --delay")
    add("--flow-rate", default="none", help="rate limit of each connection, such as 250mbit")
    add("--congestion", default="", help="TCP congestion control to enforce, such as cubic")
    add(
        "--sizes",
        type=parse_sizes,
        default="64K,1M,64M",
        help="sizes in bytes: a list, or a doubling range such as 8:64M",
    )
    add(
        "--algos",
        type=lambda text: ["auto", *(name for name in text.split(",") if name)],
        default="",
        help="algorithms to add, such as ring,tree",
    )
    add("--mpi", type=Path, action="append", help="virtual environment with an MPI; repeatable (default: this one)")
    add("--seconds", type=float, default=1.5, help="time per size and library")
    add("--init", type=int, metavar="RUNS", help="time init() so often, instead of the all-reduce")
    args = parser.parse_args()
    if args.flow_rate != "none" and args.delay:
        parser.error("--flow-rate is for near hosts, and --delay makes them far")
    args.mpi = [prefix.resolve() for prefix in args.mpi or [Path(sys.prefix)]]
    return args


def shape(hosts: Hosts, args: argparse.Namespace) -> None:
    """Holds connections to the rate and the congestion control that were asked for."""
    try:
        if args.congestion:
            hosts.force_congestion(args.congestion)
    except subprocess.CalledProcessError:
        fail(f"this system has no congestion control {args.congestion}")
    try:
        if args.flow_rate != "none":
            hosts.cap_flows(args.flow_rate)
    except subprocess.CalledProcessError:
        fail(f"flows cannot be held to {args.flow_rate}, which needs htb and cls_bpf in the kernel")


def round_trip(hosts: Hosts) -> float:
    """Seconds, by the delay that was set."""
    if not hosts.delay:
        return 0.0
    unit = hosts.delay[-2:]
    return 2 * (float(hosts.delay[:-2]) * SECONDS[unit] if unit in SECONDS else float(hosts.delay))


def one_flow(hosts: Hosts, args: argparse.Namespace) -> float:
    """Bits a second that one connection can count on, even if it takes losses for a full line (Mathis's formula)."""
    loss = float(hosts.loss.replace("%", "e-2") or 0)
    lossy = PACKET / round_trip(hosts) / sqrt(loss) if loss and round_trip(hosts) else inf
    return min(bits(hosts.rate), bits(args.flow_rate), lossy, 1e10)


def time_limit(hosts: Hosts, args: argparse.Namespace) -> float:
    """Seconds after which ranks must hang: a few times what their calls take, be they slow or many."""
    rounds = 10 * hosts.count * round_trip(hosts)
    calls = [2 * args.per_host * nbytes * 8 / one_flow(hosts, args) + rounds for nbytes in args.sizes]
    contestants = 3 + len(args.algos)
    return 60 + 4 * contestants * sum(args.seconds + CALLS * call for call in calls)


def allreduce(hosts: Hosts, prefix: Path, args: argparse.Namespace) -> list[dict[str, Any]]:
    """One start of ranks: a row a size."""
    worker = rank_command("collectives/hosts_rank.py", python=prefix / "bin" / "python")
    worker += [",".join(map(str, args.sizes)), ",".join(args.algos), str(args.seconds)]
    result = hosts.run(hosts.ranks(prefix, args.per_host, worker), timeout=time_limit(hosts, args))
    output = output_of(f"the ranks of {prefix}", [result])
    rows = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    for row in rows:
        bound = 2 * (hosts.count - 1) / hosts.count * row["bytes"] * 8 / bits(hosts.rate) * 1e6
        row |= {"hosts": hosts.count, "per_host": args.per_host, "rate": hosts.rate, "mpi": vendor(prefix)}
        row["bound_us"] = round(bound, 2)
    return rows


def time_init(hosts: Hosts, args: argparse.Namespace) -> dict[str, Any]:
    places = [host for host in range(hosts.count) for _ in range(args.per_host)]
    ready = multiprocessing.Barrier(len(places), timeout=60)

    def body(rank: int) -> None:
        ready.wait()
        begin, cpu = time.monotonic(), time.process_time()
        comm = init()
        print(json.dumps([time.monotonic() - begin, time.process_time() - cpu]))
        comm.barrier()

    runs = []
    for _ in range(args.init):
        before = dials(hosts)
        with Forks(hosts, places, body) as ranks:
            seconds, cpu = zip(*map(json.loads, output_of("init()", ranks.wait(120)).splitlines()), strict=True)
        runs.append((max(seconds), sum(cpu), dials(hosts) - before))
    row = dict(zip(("seconds", "cpu_seconds", "dials"), map(statistics.median, zip(*runs, strict=True)), strict=True))
    figures = "{seconds:.3f} s, {cpu_seconds:.3f} s of CPU, {dials:.0f} dials".format_map(row)
    print(f"{hosts.count} hosts, {hosts.rate}: init() takes {figures}", flush=True)
    return {"hosts": hosts.count, "per_host": args.per_host, "rate": hosts.rate, **row}


def dials(hosts: Hosts) -> int:
    """The TCP connections that all hosts have tried to open: the kernel's ActiveOpens."""
    tables = output_of("cat", run_on_each(hosts, [["cat", "/proc/net/snmp"]] * hosts.count, 60))
    return sum(int(line.split()[5]) for line in tables.splitlines() if line.startswith("Tcp: 1 "))


def plain_tcp(hosts: Hosts, args: argparse.Namespace) -> tuple[float, float]:
    """Gbit/s of payload that each host sends, and receives; microseconds that 8 bytes take from host to host."""
    nbytes = int(one_flow(hosts, args) / 8 * max(0.25, 20 * round_trip(hosts)))
    commands = [rank_command("collectives/hosts_socket.py", host, nbytes, *hosts.names) for host in range(hosts.count)]
    found = json.loads(output_of("plain TCP", run_on_each(hosts, commands, 120)))
    return round(nbytes * 8 / statistics.median(found["us"]) / 1e3, 3), found["round_us"]


def vendor(prefix: Path) -> str:
    return "Open MPI" if (prefix / "bin" / "ompi_info").exists() else "MPICH"


def show(row: dict[str, Any]) -> None:
    ranks = f" x {row['per_host']} ranks" if row["per_host"] > 1 else ""
    what = f"{row['hosts']} hosts{ranks} {row['rate']} {row['mpi']}"
    times = {name.removeprefix("pycoll ").replace("auto", "pycoll"): us for name, us in row["us"].items()}
    share = {name: f" ({row['bound_us'] / us:.0%})" if row["bound_us"] else "" for name, us in times.items()}
    cells = "  ".join(f"{name} {us / 1e3:.3f}{share[name]}" for name, us in times.items())
    print(f"{what:27}{row['bytes']:>9} B  bound {row['bound_us'] / 1e3:.3f}  {cells}", flush=True)
    if row["wrong"]:
        print(f"{what}: {row['wrong']} wrong results", flush=True)

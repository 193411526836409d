"""Startup, all-reduce and recovery times with up to 1,024 local ranks, compared with Open MPI and Gloo.

    python bench/run.py scale --json out/scale.json
    python bench/run.py scale pycoll-tcp:64,256 gloo:64
    python bench/run.py scale pycoll-secure:256  # counts connections, and admits the last rank later

Each rank is a process with NumPy. pycoll's may have 1,024 descriptors, soft and hard.
The exit code is 1 if a target is missed or a run of pycoll fails.
"""

import fcntl
import functools
import importlib.metadata
import json
import os
import resource
import secrets
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from harness import machine
from harness.command import parser_with_json
from harness.document import save
from harness.launch import AS_ROOT, ONE_THREAD, OPEN_MPI_OPTIONS, free_port
from harness.targets import Targets

from collectives import scale_rank
from collectives.scale_rank import Row

RUNS = [
    "pycoll-tcp:64,128,256,1024",
    "pycoll-shm:64,128,256,384",
    "pycoll-secure:256",
    "openmpi-tcp:128,256",
    "openmpi-shm:128,256",
    "gloo:128,256",
]
PEERS = {"pycoll-tcp": ("openmpi-tcp", "gloo"), "pycoll-shm": ("openmpi-shm",)}
MPI_OPTIONS = {
    "openmpi-tcp": ["--mca", "btl", "self,tcp", "--mca", "btl_tcp_if_include", "lo"],
    "openmpi-shm": ["--mca", "btl", "self,sm"],
}
DESCRIPTORS = 1024
SECURE = "pycoll-secure"
PER_DOUBLING = 8  # connections of a rank, as in docs/reference/launching.md


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("runs", nargs="*", default=RUNS, help="LIBRARY:RANKS,RANKS,...")
    parser.add_argument("--seconds", type=float, default=300, help="timeout of one run")
    args = parser.parse_args()
    plan = [(name, sizes.split(",")) for name, _, sizes in (each.partition(":") for each in args.runs)]
    for name, sizes in plan:
        if name not in {*PEERS, *MPI_OPTIONS, "gloo", SECURE} or not all(
            size.isdigit() and int(size) > 2 for size in sizes
        ):
            parser.error(f"got {name}:{','.join(sizes)}, wanted runs of three ranks or more, like {' '.join(RUNS)}")
    results = []
    for name, sizes in sorted(plan, key=lambda each: each[0] == "gloo"):  # Only its ranks are to be forked with torch.
        for size in map(int, sizes):
            results.append({"library": name, "ranks": size, **run(name, size, args.seconds)})
            print(
                ", ".join(
                    f"{key} {value:.4g}" if isinstance(value, float) else f"{key} {value}"
                    for key, value in results[-1].items()
                ),
                flush=True,
            )
    if args.json:
        versions = {name: importlib.metadata.version(name) for name in ("torch", "openmpi", "mpi4py")}
        save(args.json, "pycoll-scale/1", machine.summary() | versions, results=results)
    check(results).exit()


def run(name: str, size: int, seconds: float) -> Row:
    with tempfile.TemporaryDirectory() as temporary, (Path(temporary) / "gate").open("w") as gate:
        folder, deadline = Path(temporary), time.monotonic() + seconds
        (folder / "ready").touch()
        (folder / "rows").touch()
        fcntl.flock(gate, fcntl.LOCK_EX)
        pids = start(name, size, folder)
        while (folder / "ready").stat().st_size < size and time.monotonic() < deadline:
            time.sleep(0.05)
        begin = time.monotonic()
        fcntl.flock(gate, fcntl.LOCK_UN)
        codes = wait_for(pids, deadline)
        rows = [json.loads(line) for line in (folder / "rows").read_text().splitlines()]
    killed = name in PEERS
    if errors := [row["error"] for row in rows if "error" in row]:
        return {"error": f"{len(errors)} ranks failed, the first with {errors[0]}"}
    if len(rows) != size - killed or sum(code != 0 for code in codes) != killed:
        return {
            "error": f"{len(rows)} ranks finished within {seconds:g} s, and {sum(map(bool, codes))} processes failed"
        }
    if name == SECURE:
        members = [row for row in rows if "admission" in row]
        return {f"most {key}": max(row.get(key, 0) for row in rows) for key in members[0]}
    result = {"start": max(row.pop("started") for row in rows) - begin}
    result |= {key: float(statistics.median(row[key] for row in rows)) for key in rows[0]}
    most = [key for key in ("descriptors", "init processor", "processor", "recovery") if key in result]
    return result | {f"most {key}": max(row[key] for row in rows) for key in most}


def start(name: str, size: int, folder: Path) -> list[int]:
    """Returns the ids of the processes to wait for."""
    if name in MPI_OPTIONS:
        command = [Path(sys.executable).with_name("mpirun"), *OPEN_MPI_OPTIONS, "--mca", "pml", "ob1"]
        command += [*MPI_OPTIONS[name], "-n", str(size), sys.executable, scale_rank.__file__, folder]
        return [os.posix_spawn(command[0], command, os.environ | AS_ROOT | ONE_THREAD)]
    port, secret = free_port(), secrets.token_hex(16)
    importlib.import_module("torch.distributed" if name == "gloo" else "pycoll")
    if name == SECURE:
        for module in ("security.rank_guard", "control.secure_connection", "membership.join"):
            importlib.import_module(f"pycoll.{module}")

    def be(rank: int) -> Row:
        if name == "gloo":
            os.environ["GLOO_SOCKET_IFNAME"] = "lo"
            return scale_rank.be_gloo(rank, size, port)
        resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS))
        if name == SECURE:
            os.environ.update(PYCOLL_TRANSPORT="tcp", PYCOLL_SECURE="1", PYCOLL_SECRET=secret)
            return scale_rank.be_secure(rank, size, port, folder / "address")
        os.environ["PYCOLL_TRANSPORT"] = name.removeprefix("pycoll-")
        return scale_rank.be_pycoll(rank, size, port)

    return [fork(functools.partial(scale_rank.report, folder, functools.partial(be, rank))) for rank in range(size)]


def fork(work: Callable[[], None]) -> int:
    if pid := os.fork():
        return pid
    code = 1
    try:
        work()
        code = 0
    finally:
        os._exit(code)


def wait_for(pids: list[int], deadline: float) -> list[int]:
    """Returns their exit statuses. Those that are late are ended."""
    codes = []
    for place, pid in enumerate(pids):
        while not (ended := os.waitpid(pid, os.WNOHANG))[0]:
            if time.monotonic() > deadline:
                for late in pids[place:]:
                    os.kill(late, signal.SIGTERM)
                deadline = float("inf")
            time.sleep(0.05)
        codes.append(ended[1])
    return codes


def check(results: list[Row]) -> Targets:
    targets = Targets()
    found = {(row["library"], row["ranks"]): row for row in results if "error" not in row}
    for row in results:
        name, size = row["library"], row["ranks"]
        if name == SECURE:
            check_secure(targets, row)
        if name not in PEERS:
            continue
        targets.want(f"{name}, {size} ranks: sums are right, also after a loss", "error" not in row)
        if "error" in row:
            continue
        targets.check(f"{name}, {size} ranks: seconds to start", row["start"], most=60)
        for peer in PEERS[name]:
            for what in ("start", "8 B", "1 MiB") if (peer, size) in found else ():
                targets.check(
                    f"{name}, {size} ranks, {what}: times as fast as {peer}", found[peer, size][what] / row[what], 1
                )
    if (few := found.get(("pycoll-tcp", 64))) and (many := found.get(("pycoll-tcp", 1024))):
        for what, most in (("descriptors", 2), ("private MiB", 2), ("init processor", 4)):
            targets.check(f"from 64 to 1,024 ranks, {what}: times as much", many[what] / few[what], most=most)
    return targets


def check_secure(targets: Targets, row: Row) -> None:
    title, bound = f"{SECURE}, {row['ranks']} ranks", PER_DOUBLING * (row["ranks"] - 1).bit_length()
    targets.want(f"{title}: sums are right, also after an admission", "error" not in row)
    if "error" not in row:
        for what, most in (("connections", bound), ("connections after", bound), ("neighbours reconnected", 0)):
            targets.check(f"{title}: {what}, most of any rank", row[f"most {what}"], most=most)

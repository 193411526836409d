"""Whether a healthy job survives outages, pauses, forks, resets and loss, beside Gloo, and with the same bits.

    sudo .venv/bin/python bench/run.py outages --json out/outages.json
    sudo .venv/bin/python bench/run.py outages --cases 'reset' --libraries pycoll

A rank on each of three hosts (tools/hosts, 100 Mbit/s) sums 2 MiB of random floats twelve times. The fault comes before
the fifth sum ("idle") or in the middle of it. A job has survived if all ranks end well, and all sums have the bits of
the same library's undisturbed run. The time lost is how much longer the last eight sums took than in that run,
so it means something only on an otherwise idle machine.

Libraries, all with their defaults: pycoll over TCP; "continue", the same with on_failure="continue"; "mpi", pycoll
under this environment's mpirun; and Gloo by torch.distributed.

JSON: {"schema": "pycoll-outages/1", "environment", "versions", "settings", "results": [{"case", "library", "fate"
(survived, other bits, ended, hung), "seconds", "lost_seconds", "resets" (sockets), "error", and of a fork
"fork_seconds", "fork_cpu_seconds"}]}
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from harness.command import fail, parser_with_json
from harness.document import save
from harness.hosts import Forks, Hosts, Result, mpirun, require_hosts
from harness.launch import rank_command
from harness.processes import FORK
from harness.targets import Targets

import pycoll
from pycoll.comm.lifetime import close_all
from recovery import outages_rank
from recovery.outages_rank import RANKS, START_LIMIT, VICTIM, Board

RATE = "100mbit"
INTO_THE_SUM = 0.1  # seconds; a sum takes a quarter of a second
LIMIT = 60.0  # seconds after a fault in which a job must end
LIBRARIES = ("pycoll", "gloo", "continue", "mpi")


@dataclass
class Job:
    """What a fault can get at."""

    hosts: Hosts
    pids: Sequence[int]
    is_running: Callable[[], object]
    resets: int = 0


def nothing(job: Job) -> None:
    pass


def outage(job: Job, seconds: float) -> None:
    with job.hosts.cut_off([VICTIM]):
        time.sleep(seconds)


def unplugged(job: Job, seconds: float) -> None:
    """Hosts that have to ask for each other's hardware addresses again get "No route to host"."""
    with job.hosts.parted([VICTIM]):
        for name in job.hosts.names:
            subprocess.run(["ip", "-n", name, "neigh", "flush", "all"], check=True, timeout=30)
        time.sleep(seconds)


def pause(job: Job, seconds: float) -> None:
    os.kill(job.pids[VICTIM], signal.SIGSTOP)
    time.sleep(seconds)
    os.kill(job.pids[VICTIM], signal.SIGCONT)


def reset(job: Job, where: Sequence[int], times: int = 1, device: str = "eth0") -> None:
    for _ in range(times):
        if job.is_running():
            job.resets += sum(job.hosts.reset(host, device) for host in where)
            time.sleep(0.05)


def reset_in_outage(job: Job, where: Sequence[int]) -> None:
    with job.hosts.cut_off([VICTIM]):
        time.sleep(1)
        reset(job, where)
        time.sleep(1)


@dataclass(frozen=True)
class Case:
    fault: Callable[[Job], object] = nothing
    libraries: Sequence[str] = ("pycoll", "gloo")
    idle: bool = False
    network: Callable[[Hosts], contextlib.AbstractContextManager[object]] = contextlib.nullcontext  # all the time
    one_host: bool = False
    forks: bool = False


def all_cases() -> Iterator[tuple[str, Case]]:
    """Long ones come first, so that the run ends soon."""
    both, three = (("idle", True), ("in mid-transfer", False)), ("pycoll", "gloo", "continue")
    for seconds in (30, 10, 2, 0.5):
        libraries = ("pycoll", "gloo", "mpi") if seconds == 10 else ("pycoll", "gloo")
        for when, idle in both:
            yield f"outage of {seconds} s, {when}", Case(partial(outage, seconds=seconds), libraries, idle)
    yield "a rank stopped for 20 s", Case(partial(pause, seconds=20))
    yield "no route for 10 s, in mid-transfer", Case(partial(unplugged, seconds=10))
    yield "5 % loss", Case(network=lambda hosts: hosts.lossy(0.05))
    for seconds in (2, 1):
        yield f"a rank stopped for {seconds} s", Case(partial(pause, seconds=seconds), three)
    yield "fork of a rank of 24 GiB", Case(libraries=three, forks=True)
    for when, idle in both:
        for ends, where in (("one end", [VICTIM]), ("both ends", range(RANKS))):
            yield f"reset at {ends}, {when}", Case(partial(reset, where=where), idle=idle)
            yield f"20 resets at {ends}, {when}", Case(partial(reset, where=where, times=20), idle=idle)
            yield f"reset at {ends} in an outage of 2 s, {when}", Case(partial(reset_in_outage, where=where), idle=idle)
        again = partial(reset, where=[VICTIM], times=20)
        yield f"20 resets without UDP, {when}", Case(again, idle=idle, network=Hosts.without_udp)
        again = partial(reset, where=[0], times=20, device="lo")
        yield f"20 resets on loopback, {when}", Case(again, idle=idle, one_host=True)


CALM = {False: "undisturbed", True: "undisturbed, on loopback"}  # by Case.one_host
CASES = dict(all_cases()) | {name: Case(one_host=one_host) for one_host, name in CALM.items()}


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument(
        "--cases", default="", metavar="PATTERN", help="run only the cases that match this regular expression"
    )
    parser.add_argument("--libraries", nargs="+", choices=LIBRARIES, default=LIBRARIES, help="libraries to run")
    parser.add_argument("--at-once", type=int, default=6, help="number of concurrent jobs")
    args = parser.parse_args()
    require_hosts()
    versions = {"pycoll": pycoll.__version__}
    if "gloo" in args.libraries:
        import torch.distributed

        versions["gloo"] = f"that of torch {torch.__version__}"
    if "mpi" in args.libraries:
        told = subprocess.run([f"{sys.prefix}/bin/mpirun", "--version"], capture_output=True, text=True, timeout=30)
        versions["mpi"] = told.stdout.partition("\n")[0]
    print(*(f"{name}: {version}" for name, version in versions.items()), sep="; ")
    names = [name for name in CASES if re.search(args.cases, name) and name not in CALM.values()]
    runs = [(name, library) for name in names for library in CASES[name].libraries if library in args.libraries]
    if not runs:
        fail(f"no case of these libraries matches {args.cases!r}")
    results = measure_all(runs, args.at_once)
    settings = {"rate": RATE, "at_once": args.at_once}
    save(args.json, "pycoll-outages/1", versions=versions, settings=settings, results=results)
    targets = Targets()
    own = [row for row in results if row["library"] != "gloo"]
    targets.check("pycoll's jobs that did not survive", sum(row["fate"] != "survived" for row in own), most=0)
    if resets := [row["resets"] for row in own if "reset" in row["case"]]:
        targets.want("resets have found connections", all(resets))
    targets.exit()


def measure_all(runs: Sequence[tuple[str, str]], at_once: int) -> list[dict[str, Any]]:
    """Prints each result as it comes."""
    calm_runs = sorted({(CALM[CASES[name].one_host], library) for name, library in runs})
    results = []
    with ProcessPoolExecutor(at_once, FORK) as pool:
        calm = dict(zip(calm_runs, pool.map(measure, calm_runs), strict=True))
        for run, row in calm.items():
            if row["fate"] != "survived" or len(row["digests"]) != 1:
                fail(f"{run[1]} fails although it is {run[0]}: {row}")
        for row in pool.map(measure, runs):
            reference = calm[CALM[CASES[row["case"]].one_host], row["library"]]
            if row.pop("digests") != reference["digests"] and row["fate"] == "survived":
                row["fate"] = "other bits"
            words = row["error"]
            if row["fate"] == "survived":
                row["lost_seconds"] = row["seconds"] - reference["seconds"]
                words = f"{row['lost_seconds']:5.1f} s lost"
            if "fork_seconds" in row:
                words += "; fork() took {fork_seconds:.2f} s, {fork_cpu_seconds:.2f} s of a core".format(**row)
            print(f"{row['case']:56} {row['library']:9} {row['fate']:10} {words}", flush=True)
            results.append(row)
    return results


def measure(run: tuple[str, str]) -> dict[str, Any]:
    name, library = run
    case = CASES[name]
    with Hosts(RANKS, RATE) as hosts, case.network(hosts), tempfile.TemporaryDirectory() as folder:
        os.environ["PYCOLL_FLIGHT_DIR"] = folder
        board = Board.create(Path(folder))
        if library == "mpi":
            command = rank_command("recovery/outages_rank.py", folder)
            with ThreadPoolExecutor(1) as thread:
                launched = thread.submit(mpirun, hosts, command, START_LIMIT + LIMIT)
                disturb(job := Job(hosts, [], lambda: not launched.done()), case, board)
                ends = [launched.result()]
        else:
            if case.one_host:
                hosts.slow_loopback(0, "300mbit")
            places = [0] * RANKS if case.one_host else range(RANKS)
            with Forks(hosts, places, partial(be_rank, case, library, Path(folder))) as ranks:
                disturb(job := Job(hosts, ranks.pids, ranks.running), case, board)
                ends = ranks.wait(LIMIT)
    return {"case": name, "library": library, "resets": job.resets, **summary(ends)}


def be_rank(case: Case, library: str, folder: Path, rank: int) -> None:
    if case.one_host:
        os.environ.update(PYCOLL_TRANSPORT="tcp", GLOO_SOCKET_IFNAME="lo")
    outages_rank.run(library, folder, case.forks and rank == VICTIM)
    close_all(None)  # As a program does at its exit, which a fork skips: resets may have lost its last bytes.


def disturb(job: Job, case: Case, board: Board) -> None:
    deadline = time.monotonic() + START_LIMIT
    while not board.have_all_come():
        if not job.is_running() or time.monotonic() > deadline:
            return
        time.sleep(0.005)
    if not case.idle:
        board.let_on()
        time.sleep(INTO_THE_SUM)
    case.fault(job)
    board.let_on()


def summary(ends: Sequence[Result]) -> dict[str, Any]:
    said = [json.loads(line) for end in ends for line in end.stdout.splitlines() if line.startswith("{")]
    done = [each for each in said if "digest" in each]
    failed = [end for end in ends if end.returncode]
    hung = len(done) < RANKS or any(end.returncode is None for end in ends)
    return {
        "fate": "ended" if failed else "hung" if hung else "survived",
        "digests": {each["digest"] for each in done},
        "seconds": max((each["seconds"] for each in done), default=None),
        "error": failed[0].stderr.strip().rpartition("\n")[2][:160] if failed else "",
    } | next((each for each in said if "fork_seconds" in each), {})

"""Starts the ranks of an injection, and gathers what they leave behind."""

import ctypes
import json
import os
import signal
import sys
import time
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from support.launch import available, run_forked, run_ranks
from support.namespaces import Forks, Hosts, missing

import pycoll
from pycoll.cli.run.launch import RANK_SCRIPT
from pycoll.cli.run.mpirun import TCP_WITHOUT_PUT

from . import rank
from .injection import Injection
from .verdict import Record, Verdict, judge

ROOT = Path(__file__).parent.parent.parent
RANK = ROOT / "tests" / "run_fault.py"
LIMIT = 40.0  # seconds for one injection
HOSTS, PER_HOST = 2, 2
_SUBREAPER = 36  # PR_SET_CHILD_SUBREAPER


def adopt_orphans() -> None:
    """From here on whatever a rank leaves behind becomes this process's child, and is found."""
    ctypes.CDLL(None).prctl(_SUBREAPER, 1, 0, 0, 0)


def refusal(transport: str) -> str:
    """Why this machine starts no ranks over it; empty if it does."""
    if transport.endswith(("mpi", "hosts")) and not available("mpi"):
        return "no mpirun here"
    return "" if transport in ("shm", "tcp", "mpi") else missing()


def inject(transport: str, soon: float, injection: Injection) -> Verdict:
    if transport == "hosts":
        injection = replace(injection, size=HOSTS * PER_HOST)
    return judge(injection, TRANSPORTS[transport](injection), soon)


def inject_on_hosts(transport: str, count: int, soon: float, injection: Injection) -> Verdict:
    start = between_hosts if transport == "mpi" else by_fork_on_hosts
    return judge(injection, start(injection, count), soon)


def by_fork(injection: Injection, transport: str = "shm") -> Record:
    """Over shared memory or TCP, by forks of this process."""
    begin = time.monotonic()
    files = _shared_files()
    ended = run_forked(
        injection.size,
        lambda comm: rank.run(comm, injection),
        LIMIT,
        transport=transport,
        heartbeat=0.25,
        bear_silence=False,
    )
    timed_out = time.monotonic() - begin > LIMIT
    leftovers = _orphans() + sorted(_shared_files() - files)
    output = "\n".join(outcome.output for outcome in ended)
    return Record(output, timed_out, leftovers, connects_late=transport == "tcp")


def by_mpi(injection: Injection) -> Record:
    """Over MPI on this machine, by its launcher, which is asked to let the others live."""
    ended = run_ranks(RANK, injection.size, "mpi", [injection.place], LIMIT, survive=True)
    return Record(f"{ended.stdout}\n{ended.stderr}", ended.timed_out, ended.leftovers)


def _orphans(patience: float = 10.0) -> list[str]:
    """Command lines of processes that ranks have left; they get a moment to end by themselves."""
    end = time.monotonic() + patience
    try:
        while time.monotonic() < end:
            if not os.waitpid(-1, os.WNOHANG)[0]:
                time.sleep(0.001)
    except ChildProcessError:
        return []
    found = []
    for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text().split():
        found.append(f"process {Path(f'/proc/{pid}/cmdline').read_text()}")
        os.kill(int(pid), signal.SIGKILL)
        os.waitpid(int(pid), 0)
    return found


def _shared_files() -> set[str]:
    return {path.name for path in Path("/dev/shm").glob("*pycoll*")}


def by_fork_on_hosts(injection: Injection, count: int) -> Record:
    """Over TCP between `count` hosts that are made for it."""

    def body(_: int) -> None:
        with pycoll.init(transport="tcp", timeout=30) as comm:
            rank.run(comm, injection)

    files, places = _shared_files(), [each * count // injection.size for each in range(injection.size)]
    with Hosts(count) as hosts:
        with Forks(hosts, places, body) as forks:
            ended = forks.wait(LIMIT)
        leftovers = _orphans() + sorted(_shared_files() - files)
    output = "\n".join(each.stdout + each.stderr for each in ended)
    timed_out = any(each.returncode is None for each in ended)
    return Record(output, timed_out, leftovers, sees_stops=False, connects_late=True)


def between_hosts(injection: Injection, count: int = HOSTS) -> Record:
    """Over MPI between hosts that are made for it. Who is stopped on another one is late to the others."""
    fields = json.dumps(asdict(injection))
    with Hosts(count) as hosts, TemporaryDirectory() as folder:
        # As `pycoll run` starts it, for Open MPI ends all ranks of a host where one ends with another exit code than 0.
        variables = (f"{name}={value}" for name, value in (TCP_WITHOUT_PUT | {"PYCOLL_RUN_DIR": folder}).items())
        command = ["env", *variables, "sh", RANK_SCRIPT, sys.executable, str(RANK), fields]
        ended = hosts.run(hosts.ranks(Path(sys.prefix), injection.size // count, command, survive=True), LIMIT)
    return Record(f"{ended.stdout}\n{ended.stderr}", ended.returncode is None, sees_stops=False)


TRANSPORTS = {"shm": by_fork, "tcp": partial(by_fork, transport="tcp"), "mpi": by_mpi, "hosts": between_hosts}

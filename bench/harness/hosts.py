"""Runs commands on emulated hosts, which are the network namespaces of tools/hosts."""

import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from math import inf
from pathlib import Path
from typing import IO, Any

from forks import Forks as Forks
from hosts import LAUNCHER as LAUNCHER
from hosts import Hosts as Hosts
from hosts import Result as Result
from hosts import missing as missing

from .command import exit_on_sigterm, fail
from .launch import PYCOLL, rank_variables
from .processes import ProcessTree

UNITS = {"gbit": 1e9, "mbit": 1e6, "kbit": 1e3}
PORT = 29500  # It is always free, because each host has its own network stack.


def disable_lossless() -> None:
    """For a benchmark that sends constants, which would shrink to nothing and flatter pycoll."""
    os.environ.setdefault("PYCOLL_LOSSLESS", "off")


def require_hosts() -> None:
    """Exits with the reason if this machine cannot emulate hosts. Otherwise lets SIGTERM remove them."""
    if why := missing():
        fail(why)
    exit_on_sigterm()


def bits(rate: str) -> float:
    """ "10gbit" -> 1e10, "none" -> infinity."""
    return inf if rate == "none" else float(rate[:-4]) * UNITS[rate[-4:]]


def bytes_sent() -> int:
    """Bytes that the interface of this process's host has sent, with headers, acknowledgements and heartbeats."""
    return int(Path("/proc/self/net/dev").read_text().partition("eth0:")[2].split()[8])


def as_ranks(hosts: Hosts, commands: Sequence[Sequence[str]]) -> list[list[str]]:
    """The commands with torchrun's variables, as the ranks of one job whose rendezvous is on the first host."""
    ranks = []
    for rank, command in enumerate(commands):
        variables = rank_variables(rank, len(commands), PORT, hosts.names[0])
        ranks.append(["env", *(f"{name}={value}" for name, value in variables.items()), *command])
    return ranks


def run_on_each(
    hosts: Hosts, commands: Sequence[Sequence[str]], timeout: float, variables: Mapping[str, str] | None = None
) -> list[Result]:
    """Runs commands[i] on host i, all at once.

    They are awaited in order. After a failure or the timeout the rest are ended, and have the returncode None.
    """
    deadline = time.monotonic() + timeout
    with ExitStack() as stack:
        started = []
        for host, command in enumerate(commands):
            # A pipe would fill up and block its writer.
            out, err = (stack.enter_context(tempfile.TemporaryFile("a+")) for _ in range(2))
            process = ProcessTree(hosts.on(host, command), variables or {}, stdout=out, stderr=err)
            started.append((stack.enter_context(process), out, err))
        for process, _, _ in started:
            if process.status_within(deadline - time.monotonic()) != 0:
                break
        return [Result(process.poll(), _text(out), _text(err)) for process, out, err in started]


class RunFailed(SystemExit):
    """The ranks ended with an error, or not in time. It ends a benchmark that does not catch it."""


def run_forks(places: Sequence[int], body: Callable[[int], Any], timeout: float, *link: str) -> list[Any]:
    """Calls body(rank) in a fork on the host places[rank], and returns the JSON results. link: its rate and delay."""
    with Hosts(max(places) + 1, *link) as hosts, Forks(hosts, places, lambda i: print(json.dumps(body(i)))) as forks:
        ends = forks.wait(timeout)
    if failure := failure_of(ends):
        raise RunFailed(f"a run failed: {failure}")
    return [json.loads(end.stdout.splitlines()[-1]) for end in ends]


def mpirun(hosts: Hosts, command: Sequence[str], timeout: float, variables: Mapping[str, str] | None = None) -> Result:
    """Runs one rank on each host under this environment's MPI."""
    return hosts.run(hosts.ranks(Path(sys.prefix), 1, command), timeout, variables)


def pycoll_run(hosts: Hosts, command: Sequence[str], timeout: float, variables: Mapping[str, str]) -> Result:
    """Runs one rank on each host under `pycoll run`."""
    line = [*PYCOLL, "run", "--ssh", LAUNCHER, "--hosts", ",".join(hosts.names), *command]
    return hosts.run(hosts.on(0, line), timeout, variables)


def failure_of(results: Sequence[Result]) -> str:
    """The exit statuses and the last output of all processes, or an empty string if all succeeded."""
    if all(result.returncode == 0 for result in results):
        return ""
    codes = ", ".join("unfinished" if result.returncode is None else str(result.returncode) for result in results)
    outputs = ((result.stdout + result.stderr).strip()[-3000:] for result in results)
    return "\n".join([f"exit status {codes}", *filter(None, outputs)])


def output_of(what: str, results: Sequence[Result]) -> str:
    """The standard output of all processes. Exits if one of them failed."""
    if failure := failure_of(results):
        fail(f"{what} failed: {failure}")
    return "".join(result.stdout for result in results)


def _text(file: IO[str]) -> str:
    file.seek(0)
    return file.read()

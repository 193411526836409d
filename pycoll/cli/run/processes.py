"""Starts the processes of a job on this machine: an mpirun, or the ranks themselves."""

import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from ...runtime.control.sockets import master_port
from ...runtime.environment.ancestors import TASK
from ...runtime.environment.hostlist import Host
from .. import machine
from .elastic import Elastic
from .hosts import Part, is_here, tell
from .lines import say
from .mpirun import AS_ROOT, Placement
from .outer_launcher import task_descriptors
from .relay import Relay
from .standard_input import CHUNK, IN_CHUNKS, SMALL_CHUNK, Sender, has_data, terminal
from .supervise import Job, die_with_parent, exit_code, reports

# By these, init() would take ranks for those of a launcher that has started `pycoll run` itself.
_OF_OTHER_LAUNCHERS: tuple[str, ...] = ("OMPI_COMM_WORLD_", "PMI_RANK", "PMI_SIZE", "PMI_FD", "PMIX_RANK")
_OF_OTHER_LAUNCHERS += ("PMIX_NAMESPACE", "PMIX_SERVER_", "TORCHELASTIC_USE_AGENT_STORE")
# torchrun's values for a job with a fixed address and no restarts. Libraries know its ranks by the run's id.
_AS_TORCHRUN = {
    "ROLE_NAME": "default",
    "TORCHELASTIC_RUN_ID": "none",
    "TORCHELASTIC_RESTART_COUNT": "0",
    "TORCHELASTIC_MAX_RESTARTS": "0",
}
_SIGNAL_SECONDS = 20  # that a remote shell gets to deliver a signal


def start_mpi(
    line: Sequence[str], private: Mapping[str, str], hosts: Sequence[Host], folder: Path, output: Relay, *, named: bool
) -> Job:
    """private: variables that the command line lacks. hosts: with their ranks. named: mpirun is told these hosts."""
    # The command line says what becomes of the ranks' lines, and not a `pycoll run` that has started us.
    dropped: tuple[str, ...] = (
        "PYCOLL_RUN_TAG",
        "PYCOLL_RUN_LOGS",
        "PYCOLL_RUN_RANK",
        "PYCOLL_RUN_CPUS",
        *_OF_OTHER_LAUNCHERS,
    )
    if named:  # MPICH would give this machine's address to all hosts.
        dropped += ("PYCOLL_ADDRESS",)
    env = {name: value for name, value in os.environ.items() if not name.startswith(dropped)} | AS_ROOT | dict(private)
    for rank, host in enumerate(each for each in hosts for _ in range(each.ranks)):
        if is_here(host):
            output.named_pipes(folder, rank)
    if path := terminal():  # mpirun would read it for rank 0 alone, and only in the foreground.
        with suppress(OSError):
            (folder / "terminal").symlink_to(path)
    codes: dict[int, int] = {}
    sender = Sender(lambda chunk: tell(process, chunk), CHUNK if is_here(hosts[0]) else SMALL_CHUNK)

    def hear(words: list[str]) -> None:
        if len(words) == 3 and words[0] == "exit":
            codes[int(words[1])] = int(words[2])
        else:
            sender.hear(words)

    with output.pipes(hear=hear) as (out, errors):
        process = subprocess.Popen(
            line,
            env=env,
            stdin=subprocess.PIPE if IN_CHUNKS in line else None if has_data() else subprocess.DEVNULL,
            stdout=out,
            stderr=errors,
            start_new_session=True,  # A Ctrl-C comes to us alone, who pass it to the ranks.
            preexec_fn=die_with_parent,
        )
    job = Job([process], folder, lambda: codes | reports(folder), output)
    job.is_remote = lambda rank: rank not in reports(folder)
    return job


def signal_by_remote_shell(job: Job, hosts: Sequence[Host], shell: Sequence[str]) -> Callable[[int], None]:
    """For Job.forward. mpirun would end the ranks within a second, and signal their children too."""

    def send(number: int) -> None:
        call = f"signal_ranks({str(job.folder)!r}, {number:d}, {os.uname().nodename!r})"
        line = shlex.join([sys.executable, "-c", f"from pycoll.cli.run.signals import signal_ranks; {call}"])

        deadline, null, failed = time.monotonic() + _SIGNAL_SECONDS, subprocess.DEVNULL, []
        try:
            start = partial(subprocess.Popen, stdin=null, stdout=null, stderr=null, start_new_session=True)
            shells = [start([*shell, host.name, line]) for host in hosts]
        except OSError:
            shells, failed = [], list(hosts)
        for host, process in zip(hosts, shells, strict=False):
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline - time.monotonic()))
            process.kill()
            if process.wait():
                failed.append(host)
        if failed and job.children():
            say(f"the remote shell does not reach {failed[0].name}, so mpirun gets {signal.Signals(number).name}")
            job.processes[0].send_signal(number)

    return lambda number: threading.Thread(target=send, args=(number,), daemon=True).start()


def start_ranks(
    program: Sequence[str], env: Mapping[str, str], at: Placement, folder: Path, part: Part, output: Relay, stdin: int
) -> Job:
    """Starts this machine's ranks, as torchrun does: RANK, WORLD_SIZE, MASTER_ADDR, MASTER_PORT.

    stdin: the descriptor that rank 0 reads, and all ranks if it is a terminal.
    """
    part = part if part.port else replace(part, port=master_port(part.host))
    cores = machine.cores()
    dropped = ("PYCOLL_RUN_HOST", "PYCOLL_RUN_CPUS", *(() if TASK in env else _OF_OTHER_LAUNCHERS))
    inherited = _AS_TORCHRUN | {name: value for name, value in os.environ.items() if not name.startswith(dropped)}

    local_ranks: list[int] = []  # by process

    def start(rank: int, local: int, more: Mapping[str, str]) -> subprocess.Popen:
        local_ranks.append(local)
        place = local % at.ranks
        own = set().union(*cores[place * at.bound : (place + 1) * at.bound])

        def prepare() -> None:
            die_with_parent()
            if own:
                os.sched_setaffinity(0, own)

        number = part.number(rank, at.ranks)
        marks = {"PYCOLL_RUN_DIR": str(folder), "PYCOLL_RUN_RANK": str(number)}
        with output.pipes(number) as (out, errors):
            return subprocess.Popen(
                program,
                env={**inherited, **env, **more, **marks},
                start_new_session=True,
                preexec_fn=prepare,
                pass_fds=task_descriptors() if TASK in env else (),
                stdin=stdin if number == 0 or os.isatty(stdin) else subprocess.DEVNULL,
                stdout=out,
                stderr=errors,
            )

    processes = [start(rank, rank, rank_environment(part, rank, at.ranks)) for rank in range(at.ranks)]

    def ended() -> dict[int, int]:
        return {part.number(i, at.ranks): exit_code(p) for i, p in enumerate(processes) if p.poll() is not None}

    def start_again(rank: int, addresses: str) -> subprocess.Popen:
        """A replacement gets the cores and the LOCAL_RANK that have become free, since scripts choose a GPU by it."""
        taken = {local for local, process in zip(local_ranks, processes, strict=True) if process.poll() is None}
        local = min(set(range(len(taken) + 1)) - taken)
        return start(rank, local, {"PYCOLL_JOIN": addresses, "LOCAL_RANK": str(local)})

    job = Job(processes, folder, ended, output, elastic=Elastic(start=start_again))
    job.number = lambda process: part.number(process, at.ranks)
    return job


def rank_environment(part: Part, local: int, here: int) -> dict[str, str]:
    """Of the rank with number `local` among the `here` on this machine: what torchrun sets. rank.sh has the same."""
    return {
        "RANK": str(part.first + local),
        "WORLD_SIZE": str(part.total),
        "LOCAL_RANK": str(local),
        "LOCAL_WORLD_SIZE": str(here),
        "MASTER_ADDR": part.host,
        "MASTER_PORT": str(part.port),
        "GROUP_RANK": str(part.node),
        "GROUP_WORLD_SIZE": str(part.nodes),
        "ROLE_RANK": str(part.first + local),
        "ROLE_WORLD_SIZE": str(part.total),
    }

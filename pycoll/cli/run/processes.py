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
from .hosts import Part, is_here, send_line
from .lines import say
from .mpirun import AS_ROOT, Placement
from .outer_launcher import task_descriptors
from .relay import Relay
from .standard_input import CHUNK, IN_CHUNKS, SMALL_CHUNK, Sender, has_data, terminal
from .supervise import Job, die_with_parent, exit_code, reports

# These variables would make init() take the ranks for those of a launcher that has started `pycoll run` itself.
_OUTER_LAUNCHER_VARIABLES: tuple[str, ...] = ("OMPI_COMM_WORLD_", "PMI_RANK", "PMI_SIZE", "PMI_FD", "PMIX_RANK")
_OUTER_LAUNCHER_VARIABLES += ("PMIX_NAMESPACE", "PMIX_SERVER_", "TORCHELASTIC_USE_AGENT_STORE")
# torchrun's values for a job with a fixed address and no restarts. Libraries know its ranks by the run's id.
_TORCHRUN_DEFAULTS = {
    "ROLE_NAME": "default",
    "TORCHELASTIC_RUN_ID": "none",
    "TORCHELASTIC_RESTART_COUNT": "0",
    "TORCHELASTIC_MAX_RESTARTS": "0",
}
_SIGNAL_TIMEOUT = 20  # seconds for a remote shell to deliver a signal


def start_mpi(
    line: Sequence[str], private: Mapping[str, str], hosts: Sequence[Host], folder: Path, output: Relay, *, named: bool
) -> Job:
    """Starts mpirun with the command `line`, and returns its job.

    private: variables that mpirun gets in its environment, so that they do not appear in its command line.
    hosts: the hosts with their numbers of ranks.
    named: whether `line` lists the hosts.
    """
    # Only this command line decides on tags and logs, and not an outer `pycoll run`.
    dropped: tuple[str, ...] = (
        "PYCOLL_RUN_TAG",
        "PYCOLL_RUN_LOGS",
        "PYCOLL_RUN_RANK",
        "PYCOLL_RUN_CPUS",
        *_OUTER_LAUNCHER_VARIABLES,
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
    sender = Sender(lambda chunk: send_line(process, chunk), CHUNK if is_here(hosts[0]) else SMALL_CHUNK)

    def on_message(words: list[str]) -> None:
        if len(words) == 3 and words[0] == "exit":
            codes[int(words[1])] = int(words[2])
        else:
            sender.on_message(words)

    with output.pipes(on_message=on_message) as (out, errors):
        process = subprocess.Popen(
            line,
            env=env,
            stdin=subprocess.PIPE if IN_CHUNKS in line else None if has_data() else subprocess.DEVNULL,
            stdout=out,
            stderr=errors,
            start_new_session=True,  # Ctrl-C reaches only this process, which forwards it to the ranks.
            preexec_fn=die_with_parent,
        )
    job = Job([process], folder, lambda: codes | reports(folder), output)
    job.is_remote = lambda rank: rank not in reports(folder)
    return job


def signal_by_remote_shell(job: Job, hosts: Sequence[Host], shell: Sequence[str]) -> Callable[[int], None]:
    """Returns a function for Job.forward, which sends a signal to the ranks on `hosts` through a remote shell.

    The signal bypasses mpirun, which would end the ranks within a second, and signal their children too.
    """

    def send(number: int) -> None:
        call = f"signal_ranks({str(job.folder)!r}, {number:d}, {os.uname().nodename!r})"
        line = shlex.join([sys.executable, "-c", f"from pycoll.cli.run.signals import signal_ranks; {call}"])

        deadline, null, failed = time.monotonic() + _SIGNAL_TIMEOUT, subprocess.DEVNULL, []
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
    program: Sequence[str],
    env: Mapping[str, str],
    placement: Placement,
    folder: Path,
    part: Part,
    output: Relay,
    stdin: int,
) -> Job:
    """Starts this machine's ranks, as torchrun does: RANK, WORLD_SIZE, MASTER_ADDR, MASTER_PORT.

    stdin: the descriptor for rank 0's standard input. The other ranks get it too if it is a terminal.
    """
    part = part if part.port else replace(part, port=master_port(part.host))
    cores = machine.cores()
    dropped = ("PYCOLL_RUN_HOST", "PYCOLL_RUN_CPUS", *(() if TASK in env else _OUTER_LAUNCHER_VARIABLES))
    inherited = _TORCHRUN_DEFAULTS | {name: value for name, value in os.environ.items() if not name.startswith(dropped)}

    local_ranks: list[int] = []  # by process

    def start(rank: int, local: int, more: Mapping[str, str]) -> subprocess.Popen:
        local_ranks.append(local)
        place = local % placement.ranks
        own = set().union(*cores[place * placement.bound : (place + 1) * placement.bound])

        def prepare() -> None:
            die_with_parent()
            if own:
                os.sched_setaffinity(0, own)

        number = part.number(rank, placement.ranks)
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

    processes = [start(rank, rank, rank_environment(part, rank, placement.ranks)) for rank in range(placement.ranks)]

    def ended() -> dict[int, int]:
        return {part.number(i, placement.ranks): exit_code(p) for i, p in enumerate(processes) if p.poll() is not None}

    def start_again(rank: int, addresses: str) -> subprocess.Popen:
        """Starts a replacement rank with a lost rank's cores and LOCAL_RANK, by which scripts choose their GPU."""
        taken = {local for local, process in zip(local_ranks, processes, strict=True) if process.poll() is None}
        local = min(set(range(len(taken) + 1)) - taken)
        return start(rank, local, {"PYCOLL_JOIN": addresses, "LOCAL_RANK": str(local)})

    job = Job(processes, folder, ended, output, elastic=Elastic(start=start_again))
    job.number = lambda process: part.number(process, placement.ranks)
    return job


def rank_environment(part: Part, local: int, here: int) -> dict[str, str]:
    """Returns torchrun's environment variables for local rank `local`. rank.sh sets the same variables under mpirun.

    here: the number of ranks on this machine.
    """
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

"""Runs ranks on several hosts by ssh or srun. Each host runs its own `pycoll run`, which ends with the connection."""

import json
import os
import queue
import secrets
import select
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ...base.logger import counted, named_ranks
from ...runtime.environment.hostlist import Host, is_local
from ...runtime.environment.rank_state import Report
from ..addresses import first_address
from ..error import CommandError
from .elastic import Elastic
from .feeder import Feeder
from .lines import say
from .preflight import Starts, guarded
from .relay import Relay
from .roster import Roster
from .signals import ENDING, FORWARDED, forwarded, on_ctrl_z
from .standard_input import Sender, terminal
from .supervise import Job, exit_code, why_ending

_READ_KEYS_TIMEOUT = 60
_REFUSED_EXIT_CODE = 2  # the exit code of a CommandError


@dataclass(frozen=True)
class Part:
    """One host's share of a job: ranks `first` to `first` + n - 1 of `total`.

    Rank 0 listens at host:port. `node` is this host's index among `nodes`.
    """

    first: int
    total: int
    host: str
    port: int
    node: int = 0
    nodes: int = 1

    def number(self, process: int, here: int) -> int:
        """Returns the rank number of this machine's `process`-th process, counted from 0.

        here: how many ranks this machine started with. Its later processes, which replace lost ranks, get numbers that
            no other host uses.
        """
        return self.total * (process // here) + self.first + process % here

    def __str__(self) -> str:
        return f"{self.first},{self.total},{self.host},{self.port},{self.node},{self.nodes}"

    @staticmethod
    def parse(text: str) -> Part:
        first, total, host, port, *place = text.split(",")
        return Part(int(first), int(total), host, int(port), *map(int, place))


def is_here(host: Host) -> bool:
    """Returns whether the host is this machine, under a name that needs no lookup."""
    name = os.uname().nodename
    return is_local(host) or host.name in (name, name.partition(".")[0], os.environ.get("SLURMD_NODENAME"))


def commands(
    hosts: Sequence[Host], ssh: Sequence[str], options: Sequence[str], program: Sequence[str], elastic: Elastic | None
) -> list[list[str]]:
    """Returns one command for each host, which starts that host's ranks.

    ssh: the words of the remote shell command that come before the host's name.
    options: the options for the `pycoll run` on each host.
    """
    total, first = sum(host.ranks for host in hosts), 0
    master, port = first_address(hosts, ssh), 20000 + secrets.randbelow(12000)
    lines, by_hand = [], "--keys-by-input" not in options
    for node, host in enumerate(hosts):
        run = [sys.executable, "-m", "pycoll.cli", "run", "--launcher", "env", "-n", str(host.ranks)]
        if elastic:  # A host continues while it has a rank, and may restart ranks up to its original number.
            run += ["--elastic", f"1:{host.ranks}" if elastic.most else "1"]
        if master != hosts[0].address:
            run += [f"--name-of-first={hosts[0].address}"]
        if host.site:
            run += ["--env", f"PYCOLL_SITE={host.site}"]
        if not by_hand:
            run += [f"--name-of-host={host.name}"]
        if is_local(host) and not by_hand and (path := terminal()):
            run += [f"--input-terminal={path}"]
        run += ["--part", str(Part(first, total, master, port, node, len(hosts))), *options, *program]
        shell = ["sh", "-c"] if is_local(host) else [*ssh, host.name]
        line = f"cd {shlex.quote(str(Path.cwd()))} && exec {shlex.join(run)}" if by_hand else guarded(run)
        lines.append([*shell, line])
        first += host.ranks
    return lines


def run_on_hosts(
    lines: Sequence[Sequence[str]], keys: Mapping[str, str], grace: float, hosts: Sequence[Host], least: int
) -> int:
    """Runs the hosts' commands until all have ended, and returns the exit code of the first failure, like Job.code().

    keys: the ranks' environment variables, including secret keys. Each host reads them with read_keys().
    least: the number of ranks that must remain, or 0 if none may be lost.
    """
    output, processes = Relay({}), list[subprocess.Popen]()
    sender = Sender(lambda line: send_line(processes[0], line))
    members = _Members(hosts, processes, least, grace) if least else None
    starts = Starts(hosts, processes)

    def on_message(node: int, words: list[str]) -> None:
        if words[0] in ("started", "refused"):
            starts.on_message(node, words)
        elif members and words[0] not in ("input", "read"):
            members.reports.put((words[0], *map(int, words[1:])))
        else:
            sender.on_message(words)

    for node, line in enumerate(lines):
        with output.pipes(on_message=partial(on_message, node)) as (out, errors):
            try:
                process = subprocess.Popen(
                    line, stdin=subprocess.PIPE, stdout=out, stderr=errors, start_new_session=True
                )
            except OSError as error:
                raise CommandError(
                    f"{line[0]} cannot be started: {error.strerror}; choose another remote shell with --ssh"
                ) from None
        processes.append(process)
    for process in processes:
        send_line(process, json.dumps(keys) + "\n")
    ending_signal, kill_deadline, first_code = 0, float("inf"), 0
    last_host: subprocess.Popen | None = None

    def forward_signal(number: int, _frame: object) -> None:
        nonlocal ending_signal, kill_deadline
        if number in ENDING:
            # The hosts wait for `grace` too, so they get a little longer.
            kill_deadline = 0 if ending_signal else min(kill_deadline, time.monotonic() + grace + 5)
            ending_signal = ending_signal or number
        for process in processes:
            send_line(process, f"signal {number}\n")

    @contextmanager
    def suspended() -> Iterator[None]:
        for process in processes:
            send_line(process, "suspend\n")
        yield
        for process in processes:
            send_line(process, "resume\n")

    with ExitStack() as at_end:
        for number in forwarded():
            at_end.callback(signal.signal, number, signal.signal(number, forward_signal))
        at_end.callback(_disconnect_hosts, processes)
        at_end.enter_context(on_ctrl_z(suspended))
        output.begin()
        while any(process.poll() is None for process in processes) and time.monotonic() < kill_deadline:
            # The other hosts' ranks would wait for the failed host in vain.
            if not ending_signal and starts.have_failed():
                first_code = first_code or next(filter(None, map(exit_code, processes)), _REFUSED_EXIT_CODE)
                break
            if members:
                members.poll(is_quiet=bool(ending_signal or first_code))
                if not ending_signal and members.end_if_over():
                    break
            if not (ending_signal or first_code):
                first_code = members.fatal_code() if members else next(filter(None, map(exit_code, processes)), 0)
                kill_deadline = min(kill_deadline, time.monotonic() + grace) if first_code else kill_deadline
            left = [process for process in processes if process.poll() is None]
            if len(left) == 1 < len(processes) and last_host is not left[0]:
                last_host = left[0]
                send_line(last_host, "alone\n")  # That host then checks whether its ranks are stopped.
            time.sleep(0.05)
    output.finish(hurried=bool(ending_signal))
    for sentence in starts.sentences():
        say(sentence)
    first_code = _REFUSED_EXIT_CODE if starts.are_refused() else first_code
    if ending_signal or first_code:
        return 128 + ending_signal if ending_signal else first_code
    return members.code() if members else next(filter(None, map(exit_code, processes)), 0)


class _Members:
    """Tracks the ranks of an elastic job on all hosts. `processes` are the hosts' remote shells."""

    def __init__(self, hosts: Sequence[Host], processes: Sequence[subprocess.Popen], least: int, grace: float) -> None:
        self.reports: queue.SimpleQueue[Report] = queue.SimpleQueue()
        self._hosts, self._processes, self._min_ranks = hosts, processes, least
        self._host_index_by_rank = [i for i, host in enumerate(hosts) for _ in range(host.ranks)]
        self._roster = Roster(range(len(self._host_index_by_rank)), least, grace)
        self._lost_hosts: set[int] = set()
        self._is_over = False

    def poll(self, *, is_quiet: bool) -> None:
        """Applies the membership reports that hosts have sent, and tells all hosts which ranks were lost.

        A host whose ranks all hang has no other way to learn that the job has continued without them.
        """
        codes = {i: exit_code(process) for i, process in enumerate(self._processes) if process.poll() is not None}
        while not self.reports.empty():
            if self._roster.record(report := self.reports.get()) and report[0] == "lost":
                self._send_to_hosts(f"lost {report[1]}\n")
        for rank in self._roster.running():
            if (host := self._host_index_by_rank[rank % len(self._host_index_by_rank)]) in codes:  # See Part.number().
                self._roster.record(("exit", rank, codes[host]))
        for host in {host for host, code in codes.items() if code} - self._lost_hosts:
            self._lost_hosts.add(host)
            if not is_quiet and self._roster.members() and not self._roster.cannot_go_on():
                left = counted(self._roster.left(), "rank")
                say(f"host {self._hosts[host].name} is lost; continuing with {left} on the other hosts")

    def end_if_over(self) -> bool:
        """Tells the hosts to end their ranks if all running ranks hang or wait to join. Returns whether it did."""
        self._is_over = self._roster.is_over(is_whole=True)
        if self._is_over:
            say(f"no member of the job is left; terminating {named_ranks(self._roster.running())}")
            self._send_to_hosts("end\n")
        return self._is_over

    def fatal_code(self) -> int:
        """Returns the job's exit code if it cannot continue, and otherwise 0."""
        if not self._roster.cannot_go_on() or self._roster.has_succeeded():
            return 0
        say(why_ending(self._roster, self._min_ranks))
        return self._roster.failure()

    def code(self) -> int:
        """Returns the job's exit code. Call it after reading all the hosts' output, which has their reports."""
        if not self._is_over:
            self.poll(is_quiet=True)
        return 0 if self._roster.has_succeeded() else self._roster.failure()

    def _send_to_hosts(self, line: str) -> None:
        for process in self._processes:
            send_line(process, line)


def report_to_launcher(report: Report) -> None:
    """Sends a report from a host to the launcher, as a message in the output that relay.py parses."""
    with suppress(OSError):
        os.write(2, f"\x1epycoll-run {' '.join(map(str, report))};\n".encode())


def send_line(process: subprocess.Popen, line: str) -> None:
    """Writes a line to the standard input of a remote shell or an mpirun."""
    assert process.stdin
    with suppress(OSError, ValueError):  # The host has ended, or we have closed its connection.
        process.stdin.write(line.encode())
        process.stdin.flush()


def _disconnect_hosts(processes: Sequence[subprocess.Popen]) -> None:
    """Closes the connections, which makes each host end its ranks. Kills remote shells that remain after 10 s."""
    left = [process for process in processes if process.poll() is None]
    if left:
        say("terminating the remaining ranks")
    for process in processes:
        assert process.stdin
        with suppress(OSError):
            process.stdin.close()
    deadline = time.monotonic() + 10
    for process in left:
        try:
            process.wait(max(0.1, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def read_keys() -> dict[str, str]:
    """Reads the ranks' environment variables, including secret keys, from the first line of standard input.

    The launcher sends that line to the `pycoll run` on each host. Raises CommandError if it does not arrive.
    """
    try:
        if select.select([sys.stdin], [], [], _READ_KEYS_TIMEOUT)[0]:
            return dict(json.loads(sys.stdin.readline()))
    except ValueError:
        pass
    raise CommandError("the job's key did not arrive on standard input; wanted a remote shell that forwards stdin")


def follow_connection(job: Job, feeder: Feeder | None) -> None:
    """Starts a thread that applies the launcher's commands to this host's job, and raises SIGTERM at disconnection."""

    def follow() -> None:
        job.output.await_begin()  # The connection may have ended already, and the job's signal handlers come first.
        with ExitStack() as suspension:
            for line in sys.stdin:
                word, _, rest = line.strip().partition(" ")
                if word == "signal" and int(rest) in FORWARDED:
                    os.kill(os.getpid(), int(rest))
                elif word == "input" and feeder:
                    feeder.put(rest)
                elif word == "lost":
                    job.reports.put((word, int(rest)))
                elif word == "end":
                    job.give_up = 0
                elif word == "suspend":
                    suspension.enter_context(job.suspended())
                elif word == "resume":
                    suspension.close()
                job.others_ended |= word == "alone"
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=follow, daemon=True).start()

"""Ranks on several hosts, by ssh or srun: each host runs its own `pycoll run`, which ends with the connection."""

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

_KEY_SECONDS = 60
_REFUSED = 2  # the exit code of a CommandError


@dataclass(frozen=True)
class Part:
    """Ranks `first` to `first` + n - 1 of `total`; rank 0 listens at host:port. node: our host among `nodes`."""

    first: int
    total: int
    host: str
    port: int
    node: int = 0
    nodes: int = 1

    def number(self, process: int, here: int) -> int:
        """Of the rank that this machine has started as its `process`-th, counted from 0, of `here` at first. Those that
        are started later have numbers that nobody has."""
        return self.total * (process // here) + self.first + process % here

    def __str__(self) -> str:
        return f"{self.first},{self.total},{self.host},{self.port},{self.node},{self.nodes}"

    @staticmethod
    def parse(text: str) -> Part:
        first, total, host, port, *place = text.split(",")
        return Part(int(first), int(total), host, int(port), *map(int, place))


def is_here(host: Host) -> bool:
    """Whether the host is this machine, under a name that needs no lookup."""
    name = os.uname().nodename
    return is_local(host) or host.name in (name, name.partition(".")[0], os.environ.get("SLURMD_NODENAME"))


def commands(
    hosts: Sequence[Host], ssh: Sequence[str], options: Sequence[str], program: Sequence[str], elastic: Elastic | None
) -> list[list[str]]:
    """What to run here for each host. ssh: the words before a host's name. options: of `pycoll run` there."""
    total, first = sum(host.ranks for host in hosts), 0
    master, port = first_address(hosts, ssh), 20000 + secrets.randbelow(12000)
    lines, by_hand = [], "--keys-by-input" not in options
    for node, host in enumerate(hosts):
        run = [sys.executable, "-m", "pycoll.cli", "run", "--launcher", "env", "-n", str(host.ranks)]
        if elastic:  # a host goes on while it has a rank, and may start as many again as it had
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
    """Runs them until all have ended; returns the exit code of the first that failed, as Job.code() does.

    keys: variables for read_keys(). least: ranks may be lost while so many are left; 0: none may.
    """
    output, processes = Relay({}), list[subprocess.Popen]()
    sender = Sender(lambda line: tell(processes[0], line))
    members = _Members(hosts, processes, least, grace) if least else None
    starts = Starts(hosts, processes)

    def hear(node: int, words: list[str]) -> None:
        if words[0] in ("started", "refused"):
            starts.hear(node, words)
        elif members and words[0] not in ("input", "read"):
            members.reports.put((words[0], *map(int, words[1:])))
        else:
            sender.hear(words)

    for node, line in enumerate(lines):
        with output.pipes(hear=partial(hear, node)) as (out, errors):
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
        tell(process, json.dumps(keys) + "\n")
    ended_by, give_up, first_code = 0, float("inf"), 0
    alone: subprocess.Popen | None = None

    def pass_on(number: int, _frame: object) -> None:
        nonlocal ended_by, give_up
        if number in ENDING:
            give_up = 0 if ended_by else min(give_up, time.monotonic() + grace + 5)  # the hosts wait for `grace`, too
            ended_by = ended_by or number
        for process in processes:
            tell(process, f"signal {number}\n")

    @contextmanager
    def suspended() -> Iterator[None]:
        for process in processes:
            tell(process, "suspend\n")
        yield
        for process in processes:
            tell(process, "resume\n")

    with ExitStack() as at_end:
        for number in forwarded():
            at_end.callback(signal.signal, number, signal.signal(number, pass_on))
        at_end.callback(_end, processes)
        at_end.enter_context(on_ctrl_z(suspended))
        output.begin()
        while any(process.poll() is None for process in processes) and time.monotonic() < give_up:
            if not ended_by and starts.have_failed():  # The others' ranks would wait for it in vain.
                first_code = first_code or next(filter(None, map(exit_code, processes)), _REFUSED)
                break
            if members:
                members.look(is_quiet=bool(ended_by or first_code))
                if not ended_by and members.end_if_over():
                    break
            if not (ended_by or first_code):
                first_code = members.fatal_code() if members else next(filter(None, map(exit_code, processes)), 0)
                give_up = min(give_up, time.monotonic() + grace) if first_code else give_up
            left = [process for process in processes if process.poll() is None]
            if len(left) == 1 < len(processes) and alone is not left[0]:
                alone = left[0]
                tell(alone, "alone\n")  # which looks whether its ranks are stopped
            time.sleep(0.05)
    output.finish(hurried=bool(ended_by))
    for sentence in starts.sentences():
        say(sentence)
    first_code = _REFUSED if starts.are_refused() else first_code
    if ended_by or first_code:
        return 128 + ended_by if ended_by else first_code
    return members.code() if members else next(filter(None, map(exit_code, processes)), 0)


class _Members:
    """The ranks of an elastic job on all hosts. processes: the hosts' remote shells."""

    def __init__(self, hosts: Sequence[Host], processes: Sequence[subprocess.Popen], least: int, grace: float) -> None:
        self.reports: queue.SimpleQueue[Report] = queue.SimpleQueue()
        self._hosts, self._processes, self._least = hosts, processes, least
        self._host_of = [i for i, host in enumerate(hosts) for _ in range(host.ranks)]
        self._roster = Roster(range(len(self._host_of)), least, grace)
        self._lost: set[int] = set()
        self._is_over = False

    def look(self, *, is_quiet: bool) -> None:
        """Takes the hosts' reports. A host whose ranks all hang learns of their exclusion only from here."""
        codes = {i: exit_code(process) for i, process in enumerate(self._processes) if process.poll() is not None}
        while not self.reports.empty():
            if self._roster.hear(report := self.reports.get()) and report[0] == "lost":
                self._tell_all(f"lost {report[1]}\n")
        for rank in self._roster.running():
            if (host := self._host_of[rank % len(self._host_of)]) in codes:  # See Part.number().
                self._roster.hear(("exit", rank, codes[host]))
        for host in {host for host, code in codes.items() if code} - self._lost:
            self._lost.add(host)
            if not is_quiet and self._roster.members() and not self._roster.cannot_go_on():
                left = counted(self._roster.left(), "rank")
                say(f"host {self._hosts[host].name} is lost; continuing with {left} on the other hosts")

    def end_if_over(self) -> bool:
        """Whether only ranks are left that hang or wait to be admitted. Their hosts are told to end them."""
        self._is_over = self._roster.is_over(is_whole=True)
        if self._is_over:
            say(f"no member of the job is left; terminating {named_ranks(self._roster.running())}")
            self._tell_all("end\n")
        return self._is_over

    def fatal_code(self) -> int:
        """The job's exit code if it cannot go on, and else 0."""
        if not self._roster.cannot_go_on() or self._roster.has_succeeded():
            return 0
        say(why_ending(self._roster, self._least))
        return self._roster.failure()

    def code(self) -> int:
        """The job's exit code, once all output has been read."""
        if not self._is_over:
            self.look(is_quiet=True)
        return 0 if self._roster.has_succeeded() else self._roster.failure()

    def _tell_all(self, line: str) -> None:
        for process in self._processes:
            tell(process, line)


def report_to_launcher(report: Report) -> None:
    """On a host: writes a message of relay.py."""
    with suppress(OSError):
        os.write(2, f"\x1epycoll-run {' '.join(map(str, report))};\n".encode())


def tell(process: subprocess.Popen, line: str) -> None:
    """Writes a line to the standard input of a remote shell or an mpirun."""
    assert process.stdin
    with suppress(OSError, ValueError):  # The host has ended, or we have closed its connection.
        process.stdin.write(line.encode())
        process.stdin.flush()


def _end(processes: Sequence[subprocess.Popen]) -> None:
    """A host ends its ranks when its connection is closed."""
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
    """On a host: the ranks' variables, keys among them. They are the first line of the connection."""
    try:
        if select.select([sys.stdin], [], [], _KEY_SECONDS)[0]:
            return dict(json.loads(sys.stdin.readline()))
    except ValueError:
        pass
    raise CommandError("the job's key did not arrive on standard input; wanted a remote shell that forwards stdin")


def follow_connection(job: Job, feeder: Feeder | None) -> None:
    """On a host: tells the job what comes by the connection, and sends this process SIGTERM when that ends."""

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

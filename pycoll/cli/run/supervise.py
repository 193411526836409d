"""Waits for the ranks of a job: forwards signals, notices deaths, and leaves no process behind."""

import ctypes
import queue
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from ...base.logger import counted, named_ranks
from ...runtime.environment.rank_state import Report, ended_early, error_of, reports_of
from .elastic import Elastic
from .history import History
from .lines import say
from .members import kill, members, states
from .outputs import last_lines
from .relay import Relay
from .roster import Roster
from .signals import ENDING, forwarded, on_ctrl_z, recipients, stopped
from .summary import summary

_libc = ctypes.CDLL(None)
_TIMELINE_TIMEOUT = 600.0  # seconds that ranks get to write a timeline
_CHECK_INTERVAL = 1.0  # seconds between checks of a rank that exited with 0; ranks that end together are less apart
_KILL_DELAY = 2.0  # seconds between SIGTERM and SIGKILL
_MPIRUN_LINGER = 2.0  # seconds for which an mpirun may stay silent after the last rank's exit


def die_with_parent() -> None:
    """Has Linux send this process SIGTERM when its parent ends, even by kill -9. It serves as a preexec_fn."""
    pr_set_pdeathsig = 1
    _libc.prctl(pr_set_pdeathsig, signal.SIGTERM)


@dataclass
class Job:
    """The running ranks of a job on this machine, and the state of their supervision.

    processes: the child processes: mpirun, or one for each rank if pycoll has started the ranks itself
    folder: the job's temporary folder, which each of its processes on this machine has as PYCOLL_RUN_DIR
    ended: returns the ranks that have ended so far, with their exit codes
    output: forwards the ranks' output
    reporting: under mpirun the number of ranks, else 0; once all have reported their exit codes, mpirun's is ignored
    is_remote: returns whether a rank that has ended ran on a host that does not see `folder`
    forward: sends a signal to ranks on other machines
    grace: seconds that the other ranks get to end once one failed
    elastic: how many ranks may be lost, and how they are restarted
    roster: the members of an elastic job
    forward_report: sends changes of membership to the launcher, if this is one host of several
    history: the log of the ranks' starts and exits
    """

    processes: list[subprocess.Popen]
    folder: Path
    ended: Callable[[], dict[int, int]]
    output: Relay
    reporting: int = 0
    is_remote: Callable[[int], bool] = field(default=lambda _rank: False)
    forward: Callable[[int], None] | None = None
    grace: float = 10.0
    elastic: Elastic = field(default_factory=Elastic)
    roster: Roster | None = None
    first: Collection[int] = ()  # the ranks that were started at the beginning
    is_part: bool = False  # Other hosts have ranks too.
    forward_report: Callable[[Report], None] | None = None
    reports: queue.SimpleQueue[Report] = field(default_factory=queue.SimpleQueue)  # what other hosts have reported
    hung: dict[int, float] = field(default_factory=dict)  # rank -> when it was sent SIGTERM
    history: History = field(default_factory=History)
    number: Callable[[int], int] = int  # maps the index of a process to its rank
    noted: set[int] = field(default_factory=set)  # ranks whose end is in the history
    deaths: dict[int, int] = field(default_factory=dict)  # rank -> exit code, in the order seen
    # rank that exited with 0 -> when we last checked whether others wait for it
    last_check: dict[int, float] = field(default_factory=dict)
    next_stop_check: float = 0.0  # when to check next for stopped ranks
    stopped: float | None = None  # since when all remaining ranks have been stopped
    dismissed: set[int] = field(default_factory=set)  # ranks that still waited or hung when the job was over
    others_ended: bool = False  # The ranks on other machines have ended.
    interrupted: int = 0  # the terminating signal that this process received
    ending: set[int] = field(default_factory=set)  # the processes that it was passed on to
    give_up: float | None = None  # when all remaining processes are terminated
    has_timeline: bool = False
    cut_short: bool = False  # Ranks had to be terminated.
    is_suspended: bool = False  # by Ctrl-Z
    idle_at_end: float | None = None  # Relay.idle() when the last rank had ended

    def poll(self) -> None:
        """Records the ranks that failed or exited too early. The first of them starts the grace period."""
        ended = self.ended()
        self.note(ended)
        if self.roster:
            self.follow_members(self.roster, ended)
        for rank, code in ended.items():
            if rank in self.deaths or rank in self.dismissed:
                continue
            if not (outcome := fate(code) if code else self.early_exit_reason(rank, ended)):
                continue
            self.deaths[rank] = code
            if self.tolerates_failure(rank, code, outcome):
                continue
            if self.give_up is None:
                self.give_up = time.monotonic() + self.grace
                if any(process.poll() is None for process in self.processes):
                    say(f"rank {rank} {outcome}; the others have {self.grace:g} s to exit")
        if self.roster and not (self.dismissed or self.interrupted):
            self.check_members(self.roster)
        if (ended or self.others_ended) and self.give_up is None and not self.dismissed:
            self.check_stopped(ended)
            if self.roster and 0 not in ended.values():
                self.replace(self.roster, ended)

    def note(self, ended: dict[int, int]) -> None:
        """Writes the exits of newly ended ranks to the history."""
        for rank in ended.keys() - self.noted:
            self.noted.add(rank)
            words = self.output.last_words(rank)
            code, error = ended[rank], error_of(self.folder, rank)
            self.history.note("rank ended", rank=rank, code=code, how=fate(code), error=error, last_words=words)

    def follow_members(self, roster: Roster, ended: dict[int, int]) -> None:
        """Updates the roster from the ranks' state reports, and then from the exit codes in `ended`.

        `ended` must have been read before this call, so that all reports of a rank are applied before its exit.
        """
        while not self.reports.empty():
            roster.record(self.reports.get())
        running = roster.running()
        exits = [("exit", rank, ended[rank]) for rank in running if rank in ended]
        for report in (*reports_of(self.folder, running, self.first), *exits):
            self.record(roster, report)

    def record(self, roster: Roster, report: Report) -> None:
        if roster.record(report) and self.forward_report:
            self.forward_report(report)

    def check_members(self, roster: Roster) -> None:
        """Terminates ranks that the job no longer needs, and ends the job if it cannot continue."""
        if roster.is_over(is_whole=not self.is_part):
            self.dismissed.update(roster.running())
            where = " on this host" if self.is_part else ""
            say(f"no member of the job is left{where}; terminating {named_ranks(roster.running())}")
            for rank in self.dismissed:
                self.record(roster, ("dismissed", rank))
        elif self.give_up is not None:
            return
        elif not self.is_part and roster.cannot_go_on():
            self.give_up = time.monotonic() + self.grace
            say(f"{why_ending(roster, self.elastic.least)}; the others have {self.grace:g} s to exit")
        elif self.elastic.most and roster.members():  # Without a replacement, a hung rank may as well come back.
            for rank in roster.hung():
                self.terminate(rank)

    def terminate(self, rank: int) -> None:
        """Ends a hung rank and its children, so that its replacement gets their memory and ports."""
        if rank not in self.hung:
            say(f"rank {rank} was excluded from the job {self.grace:g} s ago and has not reacted; terminating it")
            self.hung[rank], number = time.monotonic(), signal.SIGTERM
        elif time.monotonic() > self.hung[rank] + _KILL_DELAY:
            number = signal.SIGKILL
        else:
            return
        started = {each.pid for i, each in enumerate(self.processes) if self.number(i) == rank and not self.reporting}
        for pid in started | {pid for pid, pid_rank in members(self.folder).items() if pid_rank == rank}:
            kill(pid, number)

    def replace(self, roster: Roster, ended: Collection[int]) -> None:
        if new := self.elastic.replace(self.folder, self.processes, ended, roster.excluded()):
            number = self.number(new)
            self.elastic.started[number] = time.monotonic()
            self.record(roster, ("joining", number))
            self.history.note("rank started", rank=number)
            say(f"started rank {number}, which joins when the running ranks admit it")

    def tolerates_failure(self, rank: int, code: int, outcome: str) -> bool:
        """Announces a rank's failure in an elastic job, and returns whether the others may continue without it."""
        elastic, roster = self.elastic, self.roster
        if not roster:
            return False
        elastic.note_end(rank, code)
        if not code:  # It has not finished the job, but ended before it.
            roster.record(("lost", rank))
        left, where = (len(roster.running()), " on this host") if self.is_part else (roster.left(), "")
        if self.give_up is not None or (self.is_part and not left):
            say(f"rank {rank} {outcome}")
        elif left < elastic.least:
            say(f"rank {rank} {outcome}; {counted(left, 'rank')} left, below the minimum of {elastic.least}")
            return False
        elif roster.members():
            say(f"rank {rank} {outcome}; continuing with {counted(left, 'rank')}{where}")
        else:
            say(f"rank {rank} {outcome}")
        if elastic.gives_up:
            say("restarted ranks keep failing immediately; no more will be started")
        return True

    def check_stopped(self, ended: Collection[int]) -> None:
        """Ends the job if only stopped ranks (SIGSTOP) remain for the grace period, as they will never exit."""
        now = time.monotonic()
        if now < self.next_stop_check:
            return
        self.next_stop_check = now + _CHECK_INTERVAL
        left = {rank: state for rank, state in states(self.folder).items() if rank not in ended}
        if self.is_suspended or set(left.values()) != {"T"}:
            self.stopped = None
            return
        self.stopped = self.stopped or now
        if now - self.stopped >= self.grace:
            ranks = ", ".join(map(str, sorted(left)))
            say(f"rank {ranks} is stopped (SIGSTOP), and the others ended {self.grace:g} s ago")
            self.give_up = now

    def early_exit_reason(self, rank: int, ended: Collection[int]) -> str:
        """Returns an error text if `rank` exited with code 0 while other ranks wait for it in init(), and else ""."""
        now = time.monotonic()
        if now - self.last_check.setdefault(rank, now) < _CHECK_INTERVAL:
            return ""
        self.last_check[rank] = now
        return "" if self.is_remote(rank) else ended_early(self.folder, rank, ended)

    def on_signal(self, number: int, _frame: object) -> None:
        if number in ENDING:
            if self.interrupted:  # A second signal ends the job at once.
                self.give_up = time.monotonic()
                return
            self.interrupted = number
            self.give_up = min(self.give_up or float("inf"), time.monotonic() + self.grace)
        found = recipients(self.folder, number)
        if number in ENDING:
            self.ending = found
        # Where /proc is hidden no rank is found. Our own children then get the signal, and an mpirun forwards it.
        for pid in found or (set() if self.forward else self.children()):
            kill(pid, number)
        if self.forward:
            self.forward(number)

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Keeps this machine's ranks and their children stopped (SIGSTOP) for the duration of the block."""
        ranks = {pid for pid, rank in members(self.folder).items() if rank is not None}
        self.is_suspended = True
        with stopped(ranks or (set() if self.reporting else self.children())):  # /proc may be hidden.
            yield
        self.is_suspended = False

    def lingers(self) -> bool:
        """Returns whether an mpirun outlives the ranks, as it does while a rank's child keeps its descriptors open.

        Time during which a slow reader blocked mpirun's output does not count towards the _MPIRUN_LINGER seconds.
        """
        if not self.reporting or self.unreported():
            return False
        if self.idle_at_end is None:
            self.idle_at_end = self.output.idle()
        return self.output.idle() - self.idle_at_end > _MPIRUN_LINGER

    def children(self) -> set[int]:
        return {process.pid for process in self.processes if process.poll() is None}

    def wait(self) -> int:
        """Returns the job's exit code once no process of it is left."""
        before = {number: signal.signal(number, self.on_signal) for number in forwarded()}
        self.output.begin()
        try:
            with on_ctrl_z(self.suspended):
                self.wait_for_ranks()
            self.poll()
            failed = dict(self.deaths)  # These failed by themselves, before any rank was terminated.
            if self.has_timeline and self.cut_short:
                self.wait_for_timeline()
            self.end()
            self.poll()
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
        self.output.finish(hurried=bool(self.interrupted))
        self.poll()  # Other hosts' exit codes come with their output.
        if not self.cut_short:
            failed = dict(self.deaths)
            failed_silently = self.unreported() and not any(map(exit_code, self.processes))
            if failed_silently and not self.interrupted:
                say(f"no exit code has come from {named_ranks(self.unreported())}, as when a host is lost")
        for line in last_lines(self.folder, bool(self.code())):
            say(line)
        if self.code() and not self.interrupted:
            for line in summary({rank: error_of(self.folder, rank) or fate(code) for rank, code in failed.items()}):
                say(line)
        self.history.note("ended", code=self.code(), failed=list(failed))
        return self.code()

    def wait_for_ranks(self) -> None:
        # A signal ends a wrapper at once, while the rank inside it still saves its work.
        while (self.children() and not self.lingers()) or (self.ending and self.ending & members(self.folder).keys()):
            self.poll()
            if self.dismissed:
                break
            if self.give_up is not None and time.monotonic() >= self.give_up:
                say("terminating the remaining ranks")
                self.cut_short = True
                break
            time.sleep(0.05)

    def wait_for_timeline(self) -> None:
        """Sends the ranks SIGTERM and waits while they write their timeline, which an mpirun would cut short."""
        for pid in recipients(self.folder, signal.SIGTERM):
            kill(pid, signal.SIGTERM)
        begin = time.monotonic()
        self.give_up = begin + _TIMELINE_TIMEOUT  # a signal shortens it
        while time.monotonic() < self.give_up and (left := members(self.folder)):
            if time.monotonic() > begin + 3 and not any((self.folder / f"writing.{pid}").exists() for pid in left):
                return
            time.sleep(0.1)

    def end(self) -> None:
        """Sends SIGTERM to the ranks and their mpirun, then to the job's other processes, and then SIGKILL to all."""
        ranks = self.children() | recipients(self.folder, signal.SIGTERM)
        self.end_by(signal.SIGTERM, _KILL_DELAY, lambda pid: pid in ranks)
        self.end_by(signal.SIGTERM, _KILL_DELAY, lambda pid: pid not in ranks)
        self.end_by(signal.SIGKILL, 5.0, lambda _: True)

    def end_by(self, number: int, seconds: float, is_target: Callable[[int], bool]) -> None:
        """Sends the signal once to each target process, and waits up to `seconds` for them to exit."""
        until, sent = time.monotonic() + seconds, set[int]()
        while time.monotonic() < until and (left := set(filter(is_target, {*self.children(), *members(self.folder)}))):
            for pid in left - sent:
                kill(pid, number)
            sent |= left
            time.sleep(0.02)

    def unreported(self) -> list[int]:
        return sorted(set(range(self.reporting)) - self.ended().keys())

    def code(self) -> int:
        """Returns the job's exit code: 128 + the terminating signal, else the first failed rank's code, else mpirun's.

        It is 0 only if every rank exited with 0, or in an elastic job if the minimum number of ranks did.
        """
        if self.interrupted:
            return 128 + self.interrupted
        if self.roster:
            return 0 if self.roster.has_succeeded() and not self.cut_short else self.roster.failure()
        codes = list(self.deaths.values())
        if self.unreported() or not self.reporting:
            codes += [*map(exit_code, self.processes), int(bool(self.reporting))]
        return next((code for code in codes if code), int(self.cut_short))


def why_ending(roster: Roster, least: int) -> str:
    """Returns the reason why an elastic job cannot continue."""
    if roster.cannot_begin():
        return "a rank has failed before the job began"
    hung = f"{named_ranks(roster.hung())} did not react to being excluded; " if roster.hung() else ""
    return f"{hung}{counted(roster.left(), 'rank')} left, below the minimum of {least}"


def exit_code(process: subprocess.Popen) -> int:
    """Returns the exit code as a shell would, with 128 + the number for a signal, or 0 while the process runs."""
    code = process.poll() or 0
    return 128 - code if code < 0 else code


def reports(folder: Path) -> dict[int, int]:
    """Returns the exit codes that rank.sh has recorded in the job's folder, by rank."""
    return dict(sorted((int(file.name.split(".")[1]), int(file.suffix[1:])) for file in folder.glob("exit.*")))


def fate(code: int) -> str:
    """Describes an exit code in words, such as "was ended by SIGKILL"."""
    if code > 128:
        try:
            return f"was ended by {signal.Signals(code - 128).name}"
        except ValueError:
            pass
    return f"ended with exit code {code}"

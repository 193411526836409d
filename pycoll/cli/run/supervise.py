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
_WRITING = 600.0  # seconds that a timeline may take
_MOMENT = 1.0  # seconds between two looks at a rank that ended well; those that end together are less apart
_DYING = 2.0  # seconds between SIGTERM and SIGKILL
_LINGER = 2.0  # seconds for which an mpirun may have nothing to say after the last rank's end


def die_with_parent() -> None:
    """For preexec_fn: SIGTERM to this process when its parent ends, even by kill -9."""
    pr_set_pdeathsig = 1
    _libc.prctl(pr_set_pdeathsig, signal.SIGTERM)


@dataclass
class Job:
    """Ranks that run.

    processes: the launcher, or the ranks where we are the launcher; they end when the ranks do
    folder: what every process of the job on this machine has as PYCOLL_RUN_DIR in its environment
    ended: the ranks that have ended so far, with their exit codes
    output: passes on what they write
    reporting: how many ranks report their exit codes past an mpirun, whose own code then says nothing more
    is_remote: whether a rank that has ended ran on a host that does not see the folder
    forward: sends a signal to ranks on other machines
    grace: seconds that the other ranks get to end once one failed
    elastic: how many may be lost, and who is started again
    roster: the members of an elastic job
    tell: passes news of them on to the launcher of all hosts, where this is one of them
    history: what becomes of them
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
    tell: Callable[[Report], None] | None = None
    reports: queue.SimpleQueue[Report] = field(default_factory=queue.SimpleQueue)  # what other hosts have reported
    hung: dict[int, float] = field(default_factory=dict)  # rank -> when it was sent SIGTERM
    history: History = field(default_factory=History)
    number: Callable[[int], int] = int  # of the rank that is a process
    noted: set[int] = field(default_factory=set)  # ranks whose end is in the history
    deaths: dict[int, int] = field(default_factory=dict)  # rank -> exit code, in the order seen
    looked: dict[int, float] = field(default_factory=dict)  # rank that ended well -> when we looked who waits for it
    next_look: float = 0.0  # at whether ranks are stopped
    stopped: float | None = None  # since when nobody is left but ranks that are stopped
    dismissed: set[int] = field(default_factory=set)  # ranks that still waited or hung when the job was over
    others_ended: bool = False  # those on other machines
    interrupted: int = 0  # the ending signal that we were sent
    ending: set[int] = field(default_factory=set)  # the processes that it was passed on to
    give_up: float | None = None  # when everything is ended
    has_timeline: bool = False
    cut_short: bool = False  # ranks had to be ended
    is_suspended: bool = False  # by Ctrl-Z
    idle_at_end: float | None = None  # Relay.idle() when the last rank had ended

    def look(self) -> None:
        """Takes note of ranks that failed, or ended too early; the first one starts the grace period."""
        ended = self.ended()
        self.note(ended)
        if self.roster:
            self.follow_members(self.roster, ended)
        for rank, code in ended.items():
            if rank in self.deaths or rank in self.dismissed:
                continue
            if not (how := fate(code) if code else self.too_early(rank, ended)):
                continue
            self.deaths[rank] = code
            if self.goes_on(rank, code, how):
                continue
            if self.give_up is None:
                self.give_up = time.monotonic() + self.grace
                if any(process.poll() is None for process in self.processes):
                    say(f"rank {rank} {how}; the others have {self.grace:g} s to exit")
        if self.roster and not (self.dismissed or self.interrupted):
            self.look_at_members(self.roster)
        if (ended or self.others_ended) and self.give_up is None and not self.dismissed:
            self.look_for_stopped(ended)
            if self.roster and 0 not in ended.values():
                self.replace(self.roster, ended)

    def note(self, ended: dict[int, int]) -> None:
        """In the history."""
        for rank in ended.keys() - self.noted:
            self.noted.add(rank)
            words = self.output.last_words(rank)
            code, error = ended[rank], error_of(self.folder, rank)
            self.history.note("rank ended", rank=rank, code=code, how=fate(code), error=error, last_words=words)

    def follow_members(self, roster: Roster, ended: dict[int, int]) -> None:
        """Reads what the ranks have written down. Their exit codes were read before, so none is newer than that."""
        while not self.reports.empty():
            roster.hear(self.reports.get())
        running = roster.running()
        exits = [("exit", rank, ended[rank]) for rank in running if rank in ended]
        for report in (*reports_of(self.folder, running, self.first), *exits):
            self.hear(roster, report)

    def hear(self, roster: Roster, report: Report) -> None:
        if roster.hear(report) and self.tell:
            self.tell(report)

    def look_at_members(self, roster: Roster) -> None:
        """Ends the ranks that the job has no use for, and the job if it cannot go on."""
        if roster.is_over(is_whole=not self.is_part):
            self.dismissed.update(roster.running())
            where = " on this host" if self.is_part else ""
            say(f"no member of the job is left{where}; terminating {named_ranks(roster.running())}")
            for rank in self.dismissed:
                self.hear(roster, ("dismissed", rank))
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
        elif time.monotonic() > self.hung[rank] + _DYING:
            number = signal.SIGKILL
        else:
            return
        started = {each.pid for i, each in enumerate(self.processes) if self.number(i) == rank and not self.reporting}
        for pid in started | {pid for pid, of_rank in members(self.folder).items() if of_rank == rank}:
            kill(pid, number)

    def replace(self, roster: Roster, ended: Collection[int]) -> None:
        if new := self.elastic.replace(self.folder, self.processes, ended, roster.excluded()):
            number = self.number(new)
            self.elastic.started[number] = time.monotonic()
            self.hear(roster, ("joining", number))
            self.history.note("rank started", rank=number)
            say(f"started rank {number}, which joins when the running ranks admit it")

    def goes_on(self, rank: int, code: int, how: str) -> bool:
        """Whether the others may go on without a rank that failed."""
        elastic, roster = self.elastic, self.roster
        if not roster:
            return False
        elastic.note_end(rank, code)
        if not code:  # It has not finished the job, but ended before it.
            roster.hear(("lost", rank))
        left, where = (len(roster.running()), " on this host") if self.is_part else (roster.left(), "")
        if self.give_up is not None or (self.is_part and not left):
            say(f"rank {rank} {how}")
        elif left < elastic.least:
            say(f"rank {rank} {how}; {counted(left, 'rank')} left, below the minimum of {elastic.least}")
            return False
        elif roster.members():
            say(f"rank {rank} {how}; continuing with {counted(left, 'rank')}{where}")
        else:
            say(f"rank {rank} {how}")
        if elastic.gives_up:
            say("restarted ranks keep failing immediately; no more will be started")
        return True

    def look_for_stopped(self, ended: Collection[int]) -> None:
        """A rank that is still stopped (SIGSTOP) when the others have long ended will not end by itself."""
        now = time.monotonic()
        if now < self.next_look:
            return
        self.next_look = now + _MOMENT
        left = {rank: state for rank, state in states(self.folder).items() if rank not in ended}
        if self.is_suspended or set(left.values()) != {"T"}:
            self.stopped = None
            return
        self.stopped = self.stopped or now
        if now - self.stopped >= self.grace:
            ranks = ", ".join(map(str, sorted(left)))
            say(f"rank {ranks} is stopped (SIGSTOP), and the others ended {self.grace:g} s ago")
            self.give_up = now

    def too_early(self, rank: int, ended: Collection[int]) -> str:
        """What others wait for in vain from a rank that ended with 0, "" if nothing."""
        now = time.monotonic()
        if now - self.looked.setdefault(rank, now) < _MOMENT:
            return ""
        self.looked[rank] = now
        return "" if self.is_remote(rank) else ended_early(self.folder, rank, ended)

    def signalled(self, number: int, _frame: object) -> None:
        if number in ENDING:
            if self.interrupted:  # the second time is meant
                self.give_up = time.monotonic()
                return
            self.interrupted = number
            self.give_up = min(self.give_up or float("inf"), time.monotonic() + self.grace)
        found = recipients(self.folder, number)
        if number in ENDING:
            self.ending = found
        # Where /proc is hidden nobody is found: then our own children, a launcher hands it on.
        for pid in found or (set() if self.forward else self.children()):
            kill(pid, number)
        if self.forward:
            self.forward(number)

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Meanwhile this machine's ranks and their children are stopped."""
        ranks = {pid for pid, rank in members(self.folder).items() if rank is not None}
        self.is_suspended = True
        with stopped(ranks or (set() if self.reporting else self.children())):  # /proc may be hidden.
            yield
        self.is_suspended = False

    def lingers(self) -> bool:
        """Whether an mpirun outlives the ranks, as it does while a child of theirs has one of its descriptors.

        Only time in which it could have written counts, since its last output may be waiting for a slow reader.
        """
        if not self.reporting or self.unreported():
            return False
        if self.idle_at_end is None:
            self.idle_at_end = self.output.idle()
        return self.output.idle() - self.idle_at_end > _LINGER

    def children(self) -> set[int]:
        return {process.pid for process in self.processes if process.poll() is None}

    def wait(self) -> int:
        """Returns the job's exit code once no process of it is left."""
        before = {number: signal.signal(number, self.signalled) for number in forwarded()}
        self.output.begin()
        try:
            with on_ctrl_z(self.suspended):
                self.wait_for_ranks()
            self.look()
            failed = dict(self.deaths)  # by themselves
            if self.has_timeline and self.cut_short:
                self.wait_for_timeline()
            self.end()
            self.look()
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
        self.output.finish(hurried=bool(self.interrupted))
        self.look()  # Other hosts' exit codes come with their output.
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
            self.look()
            if self.dismissed:
                break
            if self.give_up is not None and time.monotonic() >= self.give_up:
                say("terminating the remaining ranks")
                self.cut_short = True
                break
            time.sleep(0.05)

    def wait_for_timeline(self) -> None:
        """Ranks write it when they get SIGTERM, and an MPI's launcher would not leave them the time."""
        for pid in recipients(self.folder, signal.SIGTERM):
            kill(pid, signal.SIGTERM)
        begin = time.monotonic()
        self.give_up = begin + _WRITING  # a signal shortens it
        while time.monotonic() < self.give_up and (left := members(self.folder)):
            if time.monotonic() > begin + 3 and not any((self.folder / f"writing.{pid}").exists() for pid in left):
                return
            time.sleep(0.1)

    def end(self) -> None:
        """SIGTERM to the ranks and their launcher, then to whatever they left behind, then SIGKILL to all."""
        ranks = self.children() | recipients(self.folder, signal.SIGTERM)
        self.end_by(signal.SIGTERM, _DYING, lambda pid: pid in ranks)
        self.end_by(signal.SIGTERM, _DYING, lambda pid: pid not in ranks)
        self.end_by(signal.SIGKILL, 5.0, lambda _: True)

    def end_by(self, number: int, seconds: float, is_meant: Callable[[int], bool]) -> None:
        """Sends the signal once to each process that is meant, and waits so long at most for their end."""
        until, sent = time.monotonic() + seconds, set[int]()
        while time.monotonic() < until and (left := set(filter(is_meant, {*self.children(), *members(self.folder)}))):
            for pid in left - sent:
                kill(pid, number)
            sent |= left
            time.sleep(0.02)

    def unreported(self) -> list[int]:
        return sorted(set(range(self.reporting)) - self.ended().keys())

    def code(self) -> int:
        """128 + the signal we were ended by, else that of the first rank that failed, else the launcher's.

        0 only if every rank ended with 0. Where ranks may be lost, it is enough that as many ended well as have to.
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
    """The reason why Roster.cannot_go_on()."""
    if roster.cannot_begin():
        return "a rank has failed before the job began"
    hung = f"{named_ranks(roster.hung())} did not react to being excluded; " if roster.hung() else ""
    return f"{hung}{counted(roster.left(), 'rank')} left, below the minimum of {least}"


def exit_code(process: subprocess.Popen) -> int:
    """As a shell would give it: 128 + signal; 0 while running."""
    code = process.poll() or 0
    return 128 - code if code < 0 else code


def reports(folder: Path) -> dict[int, int]:
    """What rank.sh wrote down."""
    return dict(sorted((int(file.name.split(".")[1]), int(file.suffix[1:])) for file in folder.glob("exit.*")))


def fate(code: int) -> str:
    """What an exit code says happened."""
    if code > 128:
        try:
            return f"was ended by {signal.Signals(code - 128).name}"
        except ValueError:
            pass
    return f"ended with exit code {code}"

"""A job that has some hosts to itself: what can be done to it, and what it has to do then."""

import ctypes
import faulthandler
import gc
import itertools
import mmap
import os
import re
import select
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

from support.namespaces import Hosts, firewall

from pycoll.comm import world

from ..events import events_of, note
from ..workload import WrongResult
from .messages import Messages, Stage
from .process import MOST, Process
from .quorum import Damage, quorums

PATIENCE = 2.5  # seconds of silence after which a majority goes on by default
PAUSE = 0.2  # seconds between two steps, in which other jobs have the cores
SOON = 5.0  # seconds in which a removed rank must be told, once the network is whole
STALL, TIMEOUT = 3, 12  # As multiples of that: the longest wait for a quorum's next steps, and pycoll's timeout.
FULL_MESH = 16  # ranks; in a larger job, most pairs connect only for their first message
SECRET = "only-for-tests-5c1e97b04fa3d862e7b1"
_PROOF = 1.0  # seconds after a kill in which a network fault may destroy the proof of the death
_LARGE = 4 << 20  # elements of a message that closes the receiver's window
_ports = itertools.cycle(range(20000, 30000))  # The last job's connections may linger on the same hosts.
_DEATH_SIGNAL = 1  # PR_SET_PDEATHSIG

Event = dict[str, Any]


class Stuck(Exception):
    """The job has not done what it had to."""


@dataclass(frozen=True)
class Layout:
    places: Sequence[int]  # the host of each rank
    count: int = 100  # elements of a sum
    heartbeat: float | None = None
    secure: bool = False
    on_failure: Literal["raise", "continue"] = "continue"

    @property
    def hosts(self) -> int:
        return max(self.places) + 1

    @property
    def patience(self) -> float:
        return self.heartbeat or PATIENCE


class Job:
    """Runs inside a `with`. Processes are numbered as they are started: the first ranks, then newcomers."""

    def __init__(self, hosts: Hosts, layout: Layout, soon: float = SOON) -> None:
        self.hosts, self.layout, self.soon, self.places = hosts, layout, soon, list(layout.places)
        self.history = [Damage(time.monotonic())]
        self.events: list[Event] = []
        self.diary: list[tuple[float, str]] = []  # what was done, and what processes printed
        self.late_until = memoryview(mmap.mmap(-1, 8 * MOST)).cast("d")  # shared with the processes
        self.messages = Messages(len(self.places))
        self.policy: firewall.Policy = "drop"  # of the following cuts
        self._killed_at: dict[int, float] = {}
        self._disturbed = False  # whether any connection may have been broken
        self._hurried = mmap.mmap(-1, 1)
        self._pids: list[int] = []
        self._unread = b""

    def __enter__(self) -> Job:
        with ExitStack() as stack:
            self._folder = stack.enter_context(TemporaryDirectory(prefix="pycoll-test-"))
            self._cuts = stack.enter_context(ExitStack())
            self._permanent = stack.enter_context(ExitStack())  # Faults that heal() leaves in place.
            self._reading, self._writing = os.pipe()
            stack.callback(self._end)
            address = f"{self.hosts.address(self.places[0])}:{next(_ports)}"
            for rank in range(len(self.places)):
                self._start(rank=rank, size=len(self.places), address=address)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    # ---- Faults

    def kill(self, process: int) -> None:
        os.kill(self._pids[process], signal.SIGKILL)
        self._killed_at[process] = time.monotonic()
        damage = self.damage
        # Without a full mesh, all ranks that monitor this one may be dead too.
        unmonitored = len(self.places) > FULL_MESH
        self._change(
            f"kill {process}",
            dead=damage.dead | {process},
            stopped=damage.stopped - {process},
            fin_lost=damage.fin_lost | {process} if self._disturbed or unmonitored else damage.fin_lost,
            died_stopped=damage.died_stopped | (damage.stopped & {process}),
        )

    def stop(self, process: int) -> None:
        os.kill(self._pids[process], signal.SIGSTOP)
        self._change(f"stop {process}", stopped=self.damage.stopped | {process})

    def cut(self, ways: Iterable[tuple[int, int]]) -> None:
        """Blocks what the first host of each pair sends to the second. A rejection proves no more than a drop."""
        if new := sorted(set(ways) - self.damage.cuts):
            self._disturb()
            self._record(f"cut {new} ({self.policy})")
            since = time.monotonic()
            self._cuts.enter_context(firewall.block(self.hosts, new, self.policy))
            self._change("the cut is complete", since=since, cuts=self.damage.cuts.union(new))

    def reset(self, host: int) -> None:
        self._disturb()
        self._record(f"reset {self.hosts.reset(host)} connections of host {host}")
        self._hurried[0] = 0

    def forget(self, host: int, policy: Literal["drop", "reset"]) -> None:
        """New connections and UDP still pass, so no rank may be lost."""
        self._disturb()
        self._permanent.enter_context(firewall.forget(self.hosts, host, policy))
        self._record(f"forget the connections of host {host} ({policy})")
        self._hurried[0] = 0

    def block_udp(self) -> None:
        """TCP still passes, so no rank may be lost."""
        self._hurried[0] = 0
        self._permanent.enter_context(self.hosts.without_udp())
        self._record("block UDP")

    def hold_messages(self, targets: Mapping[int, int], count: int = 100) -> None:
        """Returns when each of these ranks is about to send to its target. All wait for release_messages()."""
        self._hurried[0] = 0
        self.messages.plan(targets, count)
        self._expect(lambda: len(self.noted("ready")) == len(self.places), "the ranks, before their messages,")

    def close_window(self, source: int, target: int) -> None:
        """Returns when the source has filled the window of the target, which waits for release_messages()."""
        self.hold_messages({source: target}, _LARGE)
        self.messages.advance(Stage.SENDING)
        deadline = time.monotonic() + STALL * self.soon
        while time.monotonic() < deadline:
            self.wait(2 * PAUSE)
            if firewall.sends_window_probes(self.hosts, self.places[source]):
                self._record(f"the window from {source} to {target} is closed")
                return
        raise Stuck(f"the window from {source} to {target} did not close")

    def release_messages(self) -> None:
        self.messages.advance(Stage.RECEIVING)
        self._record("release the messages")

    def delay(self, process: int, seconds: float) -> None:
        """Keeps a healthy process from its next step, as an evaluation does."""
        self.late_until[process] = time.monotonic() + seconds
        self._record(f"delay {process} by {seconds:.2f} s")
        self.wait_for("sum", 2 * PAUSE)

    def hurry(self) -> None:
        """Processes make no pause until the next fault, so that it comes at any point of an operation."""
        self._hurried[0] = 1
        self.wait_for("sum", 2 * PAUSE)

    def heal(self) -> None:
        self._cuts.close()
        for process in self.damage.stopped:
            os.kill(self._pids[process], signal.SIGCONT)
        self._change("heal", stopped=frozenset(), cuts=frozenset())

    def add(self, host: int) -> None:
        """Starts a newcomer, which is given the addresses of all processes."""
        addresses = {event["rank"]: event["address"] for event in self.noted("members")}
        self.places.append(host)
        self._hurried[0] = 0
        self._record(f"start {len(self._pids)} on host {host}")
        self._start(",".join(addresses.values()))

    # ---- What is known

    @property
    def damage(self) -> Damage:
        return self.history[-1]

    @property
    def living(self) -> list[int]:
        return [process for process in range(len(self.places)) if process not in self.damage.dead]

    def noted(self, name: str, since: float = 0) -> list[Event]:
        return [event for event in self.events if event["event"] == name and event["at"] >= since]

    @property
    def may_end(self) -> bool:
        """With PYCOLL_HEARTBEAT, ranks without a quorum do not wait for the network to heal."""
        return bool(self.layout.heartbeat) and not all(self.has_quorum(damage) for damage in self.history)

    def has_quorum(self, damage: Damage) -> bool:
        """Whether the last generation has one under this damage.

        A fault may interrupt a change of members that is decided, but that no process has reported. So there must be a
        quorum of each generation that can have been decided, too.
        """
        if self.layout.on_failure == "raise":
            return damage.whole
        reports = [event for event in self.noted("members") if event["at"] < self._end_of(damage)]
        if not reports:
            return True
        last = max(reports, key=lambda event: event["generation"])
        process_of = {event["member"]: event["rank"] for event in reports}
        if not process_of.keys() >= set(last["members"]):
            return damage.whole
        members = [process_of[member] for member in last["members"]]
        asking = [each for each in range(len(self.places)) if each not in members and self._asked(each, damage.since)]
        possible = [members, *([*members, each] for each in asking), members + asking[::-1]]
        for earlier in self.history[: self.history.index(damage)]:
            if self._end_of(earlier) > last["at"]:
                possible += quorums(members, self.places, earlier)
        return all(quorums(generation, self.places, damage) for generation in possible)

    def _end_of(self, damage: Damage) -> float:
        return next((later.since for later in self.history if later.since > damage.since), float("inf"))

    def _asked(self, process: int, before: float) -> bool:
        return any(event["rank"] == process and event["at"] < before for event in self.noted("asks"))

    # ---- Waits

    def until(self, ready: Callable[[], object], seconds: float) -> bool:
        """Reads what processes write until ready() holds; False if it does not within so many seconds."""
        end = time.monotonic() + seconds
        while not ready():
            if (left := end - time.monotonic()) <= 0:
                return False
            self._read(left)
        return True

    def wait(self, seconds: float) -> None:
        self.until(lambda: False, seconds)

    def wait_for(self, name: str, seconds: float) -> bool:
        """Until a process notes this anew."""
        since = time.monotonic()
        return self.until(lambda: self.noted(name, since), seconds)

    def quorum_goes_on(self) -> bool:
        """Waits for a step that was begun under the present damage. False at once if no quorum has to make one."""
        self._read(0)
        step = max((event["step"] for event in self.noted("sum")), default=0) + 2

        def stepped() -> bool:
            return any(event["step"] >= step for event in self.noted("sum"))

        self._expect(lambda: stepped() or not self.has_quorum(self.damage), "a quorum that hears each other")
        return stepped()

    def all_go_on(self) -> None:
        """Waits for a new sum of all processes that live, which each of them has.

        A minority need not make one if it may lack proof that the others are dead.
        """
        since = time.monotonic()

        def summed() -> bool:
            sums = [event for event in self.noted("sum", since) if [part[0] for part in event["parts"]] == self.living]
            return {event["rank"] for event in sums} >= set(self.living)

        def excused() -> bool:
            return bool(self.damage.fin_lost | self.damage.died_stopped) and not self.has_quorum(self.damage)

        who = f"processes {self.living} together, on a whole network,"
        self._expect(lambda: summed() or excused(), who, newcomers=True)
        self.until(summed, self.layout.patience + 1)  # Whatever an excused minority does is still judged.

    def said(self, pattern: str, since: float) -> list[tuple[float, re.Match[str]]]:
        """When processes printed such lines."""
        return [(at, found) for at, line in self.diary if at >= since and (found := re.search(pattern, line))]

    def _expect(self, ready: Callable[[], bool], who: str, newcomers: bool = False) -> None:
        """newcomers: they are waited for, so the members' first pause after a failed meeting does not count."""
        seconds, since = STALL * self.soon, time.monotonic()
        late = max(max(self.late_until) - time.monotonic(), 0)

        def hopeless() -> bool:
            return all(self._is_out(process) for process in self.living)

        def over() -> object:
            return ready() or self.noted("ended") or (self.may_end and hopeless())

        self.until(over, seconds + late)
        if newcomers and (pauses := self.said(r"join backoff of ([\d.]+) s", since)):
            self.until(over, min(float(pauses[0][1][1]), seconds))
        if not ready():
            if not self.may_end:  # To print its stacks can crash a process, which would count as a fault.
                self._record_stacks()
            raise Stuck(f"{who} made no step within {seconds:g} s")

    def _record_stacks(self) -> None:
        """Where each process is, innermost call first."""
        for process in self.living:
            os.kill(self._pids[process], signal.SIGUSR1)
        self.wait(1)
        for process in self.living:
            for thread in Path(self._folder, f"stack.{process}").read_text().split("\n\n"):
                calls = re.findall(r'/(\w+\.py)", line (\d+) in (\w+)', thread)
                own = itertools.takewhile(lambda call: call[2] != "_start", calls)
                if any(call[0] in ("process.py", "continuing.py") for call in calls):
                    self._record(f"process {process} is in {' < '.join(f'{c} ({f}:{n})' for f, n, c in own)}")

    def _is_out(self, process: int) -> bool:
        own = [event["event"] for event in self.events if event["rank"] == process]
        return own[-1:] == ["asks"]

    def _read(self, seconds: float) -> None:
        if not select.select([self._reading], [], [], seconds)[0]:
            return
        lines, _, self._unread = (self._unread + os.read(self._reading, 1 << 16)).rpartition(b"\n")
        for line in lines.decode(errors="replace").splitlines():
            if events := list(events_of(line)):
                self.events += events
            elif line:
                self._record(line)

    def _record(self, text: str) -> None:
        self.diary.append((time.monotonic(), text))

    def _disturb(self) -> None:
        self._disturbed = True
        recent = {process for process, at in self._killed_at.items() if time.monotonic() < at + _PROOF}
        self.history[-1] = replace(self.damage, fin_lost=self.damage.fin_lost | recent)

    def _change(self, text: str, **damage: Any) -> None:
        self._hurried[0] = 0
        self.history.append(replace(self.damage, **{"since": time.monotonic(), **damage}))
        self._record(text)

    # ---- Processes

    def _start(self, join: str = "", **where: Any) -> None:
        index = len(self._pids)
        stack = Path(self._folder, f"stack.{index}")
        stack.touch()
        sys.stdout.flush()
        if pid := os.fork():
            self._pids.append(pid)
            return
        try:
            faulthandler.register(signal.SIGUSR1, stack.open("w"))
            gc.freeze()  # A collection would write to every object of the parent, and so copy all its pages.
            for stream in (1, 2):
                os.dup2(self._writing, stream)
            sys.stderr = os.fdopen(2, "w", buffering=1)
            ctypes.CDLL(None).prctl(_DEATH_SIGNAL, signal.SIGKILL)
            world._world = None  # An earlier test may have made one in the parent.
            self.hosts.enter(self.places[index])
            os.environ.pop("PYCOLL_HEARTBEAT", None)
            settings = {"HEARTBEAT": self.layout.heartbeat, "JOIN": join, "FLIGHT_DIR": self._folder, "SECRET": SECRET}
            settings["SECURE"] = int(self.layout.secure)
            settings["MESSAGE_BUFFER"] = "1GiB"  # A message closes a window only if it has the credit to be sent.
            os.environ.update({f"PYCOLL_{name}": str(value) for name, value in settings.items() if value})
            process = Process(index, self.layout.count, lambda: self._pause(index), self.messages)
            run = process.run_default if self.layout.on_failure == "raise" else process.run_continuing
            run(TIMEOUT * self.soon, **where)
        except BaseException as error:
            text = f"{type(error).__name__}: {error}"[:1000]
            traceback.print_exc()
            note(index, "ended", wrong=isinstance(error, WrongResult), text=text)
        finally:
            os._exit(1)

    def _pause(self, process: int) -> float:
        return max(self.late_until[process] - time.monotonic(), 0 if self._hurried[0] else PAUSE)

    def _end(self) -> None:
        self._read(0)
        for process in self.living[: len(self._pids)]:
            if ended := os.waitid(os.P_PID, self._pids[process], os.WEXITED | os.WNOHANG | os.WNOWAIT):
                facts = {"wrong": False, "text": f"exit code or signal {ended.si_status}"}
                self.events.append({"rank": process, "event": "ended", "at": time.monotonic(), **facts})
        for pid in self._pids:
            os.kill(pid, signal.SIGKILL)
        for pid in self._pids:
            os.waitpid(pid, 0)
        os.close(self._reading)
        os.close(self._writing)

"""One life of the job: a seed draws the hosts and the faults, though not the ranks' timing."""

import contextlib
import random
import shutil
import signal
import time

from support.namespaces import Hosts

from .launch import LEAST, Launch, require, send
from .rules import Snapshots, check_ranks

#: The job goes on after these, if enough ranks are left.
SURVIVED = ("kill", "kill", "kill_two", "hang", "stop", "notice", "lose_machine", "lose_power", "join", "join")
#: These end the job, which is then started again.
FATAL = ("notice_all", "notice_all", "kill_all", "raise_all", "diverge")
ENDINGS = ("finish", "finish", "finish_beside_a_hung_rank", "finish_before_a_replacement")


class Life:
    """faults: methods to call in place of the drawn ones. folder: an empty one, for the machines and the logs."""

    def __init__(self, seed, folder, faults=None):
        self._random = draw = random.Random(seed)
        self._folder = folder
        self._counts = [draw.choice((1, 2, 2)) for _ in range(draw.choice((3, 3, 4)))]
        self.is_secure, self._is_far = draw.random() < 0.3, draw.random() < 0.2
        drawn = [draw.choice(FATAL if draw.random() < 0.35 else SURVIVED) for _ in range(draw.randint(2, 5))]
        self._faults = faults or [*drawn, draw.choice(ENDINGS)]
        self._snapshots, self._launch, self._launches = Snapshots(), None, 0
        self.done = []  # These faults were possible when their turn came.

    def __str__(self):
        kind = f"{', secure' * self.is_secure}{', far' * self._is_far}"
        return f"ranks {self._counts}{kind}: {', '.join(self.done)}"

    def run(self):
        """Raises Violation."""
        (self._folder / "work").mkdir()
        link = ("50mbit", "5ms") if self._is_far else ("100mbit",)
        with Hosts(len(self._counts) + 1, *link) as self._hosts, contextlib.ExitStack() as self._outages:
            try:
                for fault in self._faults:
                    if not self._launch and not self._start():
                        return
                    time.sleep(self._random.uniform(0, 0.4))
                    self.done.append(fault)
                    if getattr(self, fault)() is NotImplemented:
                        self.done.pop()
            finally:
                if self._launch:
                    self._launch.close()

    def _start(self):
        """False if more machines were lost than a snapshot survives, and the job has said so."""
        self._slots = dict(zip(self._hosts.names, self._counts, strict=False))  # of the hosts that have members
        # Hosts whose rank was started by hand, those that the launcher cannot end, and those with a hung process.
        self._outside, self._unreachable, self._occupied = set(), set(), set()
        self._launches += 1
        folder = self._folder / f"launch{self._launches}"
        self._launch = launch = Launch(self._hosts, dict(self._slots), folder, is_secure=self.is_secure)
        if not self._snapshots.is_promised():
            launch.until(lambda: launch.logged("step") or "can be loaded" in (folder / "output").read_text(), "a load")
            if not launch.logged("step"):
                self.done.append("(no snapshot was left)")
                return False
        launch.await_training(self._slots)
        self._snapshots.check_load(launch)
        launch.until(lambda: launch.logged("complete"), "a snapshot was complete")
        return True

    def _end(self, code):
        launch = self._launch
        launch.await_end(code, spared=self._unreachable)
        launch.close()
        self._outages.close()
        self._launch = None
        check_ranks(launch)
        self._snapshots.note(launch)
        return launch

    def _wipe(self, host, parts=("disk", "memory")):
        for part in parts:
            shutil.rmtree(self._folder / host / part, ignore_errors=True)
        (self._snapshots.lose if "disk" in parts else self._snapshots.reboot)(host, time.time())

    def _await_recovery(self, victims, code=128 + signal.SIGKILL):
        """A host gets replacements as long as it has a member."""
        for host in {each["host"] for each in victims}:
            if sum(each["host"] == host for each in victims) == self._slots[host]:
                del self._slots[host]
                self._outside.discard(host)
        if sum(self._slots.values()) < LEAST or self._slots.keys() <= self._outside:
            self._end(code)
        else:
            self._launch.await_training(self._slots, without=[each["pid"] for each in victims])

    def _draw_members(self, count, *, keeps_quorum=False):
        """None if the job might not go on without them, for reasons of timing."""
        members = self._launch.members()
        victims = self._random.sample(members, min(count, len(members)))
        others = [each for each in members if each not in victims]
        is_sure = len(others) >= LEAST and any(each["host"] not in self._outside for each in others)
        return victims if is_sure or (count == 1 and not keeps_quorum and len(members) == len(self._slots)) else None

    def _draw_host(self):
        """With its members; None unless a majority and one of the launcher's hosts are left."""
        host, members = self._random.choice(sorted(self._slots)), self._launch.members()
        victims = [each for each in members if each["host"] == host]
        is_sure = 2 * len(victims) < len(members) and self._slots.keys() - self._outside - {host}
        return (host, victims) if is_sure else None

    # Faults that the job survives.

    def kill(self, count=1):
        if not (victims := self._draw_members(count)):
            return NotImplemented
        for each in victims:
            send([each["pid"]], signal.SIGKILL)
            time.sleep(self._random.uniform(0, 0.1))
        return self._await_recovery(victims)

    def kill_two(self):
        return self.kill(2)

    def hang(self, *, by_signal=False):
        if not (victims := self._draw_members(1, keeps_quorum=True)):
            return NotImplemented
        send([victims[0]["pid"]], signal.SIGSTOP) if by_signal else self._launch.order(f"hang.{victims[0]['pid']}")
        if self._slots[victims[0]["host"]] == 1:  # It keeps its port until the job ends.
            self._occupied.add(victims[0]["host"])
        return self._await_recovery(victims)

    def stop(self):
        return self.hang(by_signal=True)

    def notice(self):
        """One machine gets SIGTERM, and goes when its ranks have left."""
        if not (drawn := self._draw_host()):
            return NotImplemented
        host, victims = drawn
        launch, step = self._launch, self._launch.step()
        send(launch.pids_on(host), signal.SIGTERM)
        launch.until(lambda: not launch.pids_on(host), "the machine's processes ended")
        closed = {each["pid"] for each in launch.logged("close")}
        require(all(each["pid"] in closed for each in victims), "a rank has left without saving")
        require(any(each["step"] >= step for each in launch.logged("complete")), "the notice brought no snapshot")
        self._wipe(host)
        return self._await_recovery(victims)

    def lose_machine(self):
        if not (drawn := self._draw_host()):
            return NotImplemented
        send(self._launch.pids_on(drawn[0]), signal.SIGKILL)
        self._await_recovery(drawn[1])
        return self._wipe(drawn[0])

    def lose_power(self):
        """Nothing comes from the machine any more, not even the end of its remote shell."""
        if not (drawn := self._draw_host()):
            return NotImplemented
        self._outages.enter_context(self._hosts.cut_off([self._hosts.names.index(drawn[0])]))
        send(self._launch.pids_on(drawn[0]), signal.SIGSTOP)
        self._unreachable.add(drawn[0])
        self._occupied.add(drawn[0])
        self._await_recovery(drawn[1])
        return self._wipe(drawn[0])

    def join(self):
        if not (free := sorted(self._launch.slots.keys() - self._slots.keys() - self._occupied)):
            return NotImplemented
        host = self._random.choice(free)
        self._launch.until(lambda: not self._launch.pids_on(host), "the launcher left the machine")
        self._launch.join(host)
        self._slots[host] = 1
        self._outside.add(host)
        self._unreachable.add(host)
        return self._launch.await_training(self._slots)

    # Faults that end the job. A machine may go afterwards, and all may reboot.

    def _after_the_end(self, *, may_reboot=False):
        names = self._hosts.names[:-1]
        if self._random.random() < 0.8:
            self._wipe(self._random.choice(names))
        if may_reboot and self._random.random() < 0.5:
            for host in names:
                self._wipe(host, ["memory"])

    def notice_all(self):
        step = self._launch.step()
        outside = [each["pid"] for each in self._launch.members() if each["host"] in self._outside]
        send([self._launch.process.pid, *outside], signal.SIGTERM)
        launch = self._end(128 + signal.SIGTERM)
        require(any(each["step"] >= step for each in launch.logged("complete")), "the notice brought no snapshot")
        self._after_the_end(may_reboot=True)

    def kill_all(self):
        send([each["pid"] for each in self._launch.members()], signal.SIGKILL)
        self._end(128 + signal.SIGKILL)
        self._after_the_end()

    def raise_all(self):
        self._launch.order("raise")
        self._end(1)
        self._after_the_end()

    def diverge(self):
        """More snapshots with NaN are written than `keep` allows."""
        launch, first = self._launch, self._launch.step() + 10
        launch.order("diverge", first)
        launch.until(
            lambda: len({e["step"] for e in launch.logged("complete") if e["step"] > first}) > 2, "NaN was saved"
        )
        self.raise_all()

    # Endings.

    def finish(self, before=lambda: None):
        last = self._launch.step() + 12
        self._launch.order("finish", last)
        before()
        launch = self._end(0)
        require(any(each["step"] == last for each in launch.logged("complete")), "the last step has no snapshot")

    def finish_beside_a_hung_rank(self):
        victims = self._draw_members(1, keeps_quorum=True) or []
        self.finish(lambda: [self._launch.order(f"hang.{each['pid']}") for each in victims])

    def finish_before_a_replacement(self):
        victims = self._draw_members(1, keeps_quorum=True) or []
        self.finish(lambda: send([each["pid"] for each in victims], signal.SIGKILL))

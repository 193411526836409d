"""A process that sums at every step. In a fault-tolerant job it also admits newcomers, and rejoins when removed."""

import time
from collections.abc import Callable
from typing import Any, NoReturn

import numpy as np

import pycoll
from pycoll.runtime.membership import join

from ..events import note
from ..workload import WrongResult, numbers, want
from .messages import Messages, Stage

MOST = 26  # processes of a job, newcomers included


class Process:
    """index: among all processes of the job. pause: returns the seconds until its next step."""

    def __init__(self, index: int, count: int, pause: Callable[[], float], messages: Messages) -> None:
        self.index, self.count, self.pause = index, count, pause
        self.messages, self.messages_due = messages, False
        self.calls = 0
        self.step, self.fresh = 0, True  # The job's step is known from the first sum after joining.

    def run_default(self, timeout: float, **where: Any) -> NoReturn:
        """Works with on_failure="raise" until it is killed, or raises. where: as for init()."""
        self.comm: Any = pycoll.init(timeout, **where)
        while True:
            self._step(timeout)

    def run_continuing(self, timeout: float, **where: Any) -> NoReturn:
        """Works until it is killed, or raises. where: as for init(); nothing for a newcomer."""
        self._note_recoveries()
        self._print_failed_joins()
        if not where:
            note(self.index, "asks")
        self.comm = pycoll.init(timeout, on_failure="continue", on_members=lambda _: self._note_members(), **where)
        self._note_members()
        while True:
            try:
                self._step(timeout)  # A newcomer comes out of the others' grow(), so a sum is its first call.
                note(self.index, "grows")
                self.comm.grow()
            except pycoll.PartitionLost as error:
                note(self.index, "removed", text=str(error))
                note(self.index, "asks")
                self.fresh = True
                self.comm.rejoin()

    def _step(self, timeout: float) -> None:
        self._sum()
        if self.messages_due:
            self.messages.exchange(self.comm, timeout)
        time.sleep(self.pause())

    def _note_members(self) -> None:
        comm = self.comm
        facts = {"generation": comm.generation, "members": comm.members, "member": comm.members[comm.rank]}
        note(self.index, "members", address=comm.join_address, **facts)

    def _note_recoveries(self) -> None:
        """A second fault is aimed at this moment."""
        shrink = pycoll.Communicator.shrink

        def noted(comm: pycoll.Communicator, timeout: float | None = None) -> pycoll.Communicator:
            note(self.index, "recovers")
            return shrink(comm, timeout)

        pycoll.Communicator.shrink = noted  # type: ignore[method-assign]

    def _print_failed_joins(self) -> None:
        """The verdict needs the time at which each member gave up a join, and pycoll warns on rank 0 only."""
        meet = join.meet

        def printed(*arguments: Any) -> Any:
            try:
                return meet(*arguments)
            except pycoll.Error as error:
                if not self.fresh:
                    print(f"process {self.index} gave up a join: {error}", flush=True)
                raise

        join.meet = printed

    def _sum(self) -> None:
        """Each process fills a row of its own in front of the numbers, so a sum says whose numbers it must hold."""
        comm, before = self.comm, self.comm.members
        self.calls += 1
        rows = np.zeros((MOST, 5), np.float32)
        rows[self.index] = self.calls, before[comm.rank], self.step, self.fresh, self.messages.stage == Stage.PLANNED
        x = np.concatenate([rows.ravel(), numbers(self.index + self.calls, self.count)])
        if self.calls % 2:
            comm.allreduce(x)
            least, most = comm.members, before  # A sum that stands includes the ranks that were lost at its end.
        elif isinstance(comm, pycoll.Communicator):
            comm.allreduce(x, wait=False).wait()
            least = most = before
        else:
            least = most = comm.allreduce(x, wait=False).members
        got = x[: rows.size].reshape(rows.shape)
        want("its own row of a sum", got[self.index], rows[self.index])
        parts = {index: row for index, row in enumerate(got.astype(int).tolist()) if row[0]}
        members = sorted(row[1] for row in parts.values())
        if not set(least) <= set(members) <= set(most):
            raise WrongResult(f"a sum is of members {members}, wanted at least {least} and at most {most}")
        total = np.sum([numbers(index + row[0], self.count) for index, row in parts.items()], axis=0)
        want(f"the sum of members {members}", x[rows.size :], total)
        steps = {row[2] for row in parts.values() if not row[3]}
        if len(steps) > 1:
            raise WrongResult(f"a sum mixes the steps {sorted(steps)}")
        self.step, self.fresh = max(steps or {row[2] for row in parts.values()}) + 1, False
        self.messages_due = any(row[4] for row in parts.values())  # So all ranks exchange after the same sum.
        note(self.index, "sum", step=self.step, parts=[[index, row[0]] for index, row in parts.items()])

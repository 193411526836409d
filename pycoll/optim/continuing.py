"""Data-parallel optimizers whose ranks go on when some are lost."""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from ..arguments import check_name
from ..comm import Communicator
from ..comm.internal import await_devices
from ..data.ledger import note_average
from ..errors import Error
from ..membership.lineage import lineage_of
from ..membership.recovery import Recovery
from .data_parallel import DataParallelOptimizer

Result = TypeVar("Result")


class ContinuingOptimizer(DataParallelOptimizer):
    """Optionally lets the survivors of a failure repeat the interrupted collective work."""

    _on_failure = "raise"
    _recovery: Recovery  # Only with "continue".
    _backward_ns: int | None = None  # when the last gradient came that is not averaged yet

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm)
        if self.goes_on:
            self._keeps = True
            self._recovery = Recovery(self._comm, self._on_members)

    @property
    def members(self) -> list[int]:
        """The member numbers of the ranks whose gradients contributed to the last average."""
        return self._averaged_over or self._comm.members

    @property
    def goes_on(self) -> bool:  # type: ignore[override]
        return self._on_failure == "continue"

    def broadcast(self, tensors: Iterable[Any], root: int = 0) -> None:
        """Overwrites tensors with rank `root`'s, for example ``model.buffers()``. Collective."""
        super().broadcast(tensors, root)
        self._await_unrepeated()

    def _await_unrepeated(self) -> None:
        """Raises a loss in work outside _repeat(), or the next step would recover and go on with what it has left."""
        if self.goes_on:
            await_devices(self._comm)

    def _on_gradient(self, b: int, s: int) -> None:
        self._backward_ns = time.perf_counter_ns()
        super()._on_gradient(b, s)

    def _end_round(self) -> None:
        super()._end_round()
        if self.goes_on:
            note_average(self._comm.members[self._comm.rank], self.members, self._backward_ns)
        self._backward_ns = None

    def _go_over_to(self, comm: Communicator) -> None:
        if not self.goes_on:
            super().move(comm)  # which refuses
        self._use(lineage_of(self._comm).move(comm))
        self._recovery = Recovery(self._comm, self._on_members)  # newcomers count from here, and so do all
        self._rounds, self._averaged_over = 0, []

    def _take_continuation(self, on_failure: str, on_members: Callable[[list[int]], object] | None) -> str:
        """Checks and keeps these arguments; says what must be the same on all ranks. Comes before __init__()."""
        check_name(type(self).__name__, "on_failure", on_failure, ("raise", "continue"))
        self._on_failure, self._on_members = on_failure, on_members
        return on_failure

    def _repeat(self, work: Callable[[], Result], undo: Callable[[Error], object] | None = None) -> Result:
        """Does collective work; with "continue", until no rank is lost in it. See Recovery.run()."""
        return self._recovery.run(work, undo, self._regroup) if self.goes_on else work()

    def _use(self, comm: Communicator) -> None:
        self._comm = comm
        self._options.move(comm)

    @abstractmethod
    def _regroup(self, comm: Communicator) -> None:
        """Moves all that belonged to the ranks there were to the survivors' communicator. Collective over them."""

    def _mean_of(self, number: Any) -> None:
        kept = number.clone()
        self._repeat(lambda: super(ContinuingOptimizer, self)._mean_of(number), lambda _: number.copy_(kept))

"""Data-parallel optimizers whose ranks go on when some are lost."""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from ..arguments import check_name
from ..data.ledger import note_average
from ..membership.confirmation import LOSSES
from ..membership.lineage import lineage_of
from ..membership.recovery import Continuation
from .data_parallel import DataParallelOptimizer

if TYPE_CHECKING:
    from ..comm import Communicator

Result = TypeVar("Result")


class ContinuingOptimizer(DataParallelOptimizer):
    """Optionally lets the survivors of a failure repeat the interrupted collective work."""

    _continuation: Continuation | None = None
    _backward_ns: int | None = None  # when the last gradient came that is not averaged yet

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm)
        if self._continuation:
            self._keeps = True
            self._comm._expect_losses()

    @property
    def members(self) -> list[int]:
        """The member numbers of the ranks whose gradients contributed to the last average."""
        return self._averaged_over or self._comm.members

    @property
    def goes_on(self) -> bool:  # type: ignore[override]
        return self._continuation is not None

    def _on_gradient(self, b: int, s: int) -> None:
        self._backward_ns = time.perf_counter_ns()
        super()._on_gradient(b, s)

    def _end_round(self) -> None:
        super()._end_round()
        if self._continuation:
            note_average(self._comm.members[self._comm.rank], self.members, self._backward_ns)
        self._backward_ns = None

    def _go_over_to(self, comm: Communicator) -> None:
        if not self._continuation:
            super().move(comm)  # which refuses
        self._comm = lineage_of(self._comm).move(comm)
        self._continuation = Continuation(self._on_members)  # newcomers count from here, and so do all
        self._options.move(self._comm)
        self._rounds, self._averaged_over = 0, []

    def _take_continuation(self, on_failure: str, on_members: Callable[[list[int]], object] | None) -> str:
        """Checks and keeps these arguments; says what must be the same on all ranks. Comes before __init__()."""
        check_name(type(self).__name__, "on_failure", on_failure, ("raise", "continue"))
        self._on_members = on_members
        self._continuation = Continuation(on_members) if on_failure == "continue" else None
        return on_failure

    def _repeat(self, work: Callable[[], Result], restore: Callable[[], object]) -> Result:
        """Until no rank is lost in it. restore: makes all as it was before."""
        if not self._continuation:
            return work()
        while True:
            complete, result = False, None
            try:
                result = work()
                complete = True
                self._continuation.confirm(self._comm)
                return result
            except LOSSES:
                holds = self._recover(complete)
            if not holds:
                restore()
            self._take_ranks()
            if holds:
                return result  # type: ignore[return-value]

    def _recover(self, complete: bool) -> bool:
        """After a loss: goes on with those that are left. Whether the result of what was under way holds."""
        assert self._continuation
        self._comm, holds = self._continuation.recover(self._comm, complete)
        self._options.move(self._comm)
        return holds

    @abstractmethod
    def _take_ranks(self) -> None:
        """Makes all that belonged to the ranks there were belong to those that there are, also if more are
        lost meanwhile. Collective over them."""

    def _mean_of(self, number: Any) -> None:
        kept = number.clone()
        self._repeat(lambda: super(ContinuingOptimizer, self)._mean_of(number), lambda: number.copy_(kept))

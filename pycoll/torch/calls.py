"""Runs a torch.distributed operation as one or more calls of pycoll's communicator, and wraps them in a Work."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import zip_longest
from typing import Any

import torch

from ..comm import Communicator
from ..comm.refusal import share
from ..errors import Error, InvalidArgument
from ..runtime.torch_internals.dynamo import not_traced, on_methods
from . import profile
from .order import CallOrder
from .staging import Staging
from .work import Done, Work, seconds_of

Tensors = list[torch.Tensor]
Call = Callable[..., Any]  # A call of the core, which takes `timeout` and `wait`.


@on_methods(not_traced)
class Calls:
    """A mixin that runs torch's operations as calls of `self._comm`. Without opts.asyncOp, they block until done.

    An invalid argument on one rank raises on all ranks, as in the communicator. If an operation consists of several
    calls, each rank makes them all even after a failure, so that all ranks make the same sequence of calls.
    """

    _comm: Communicator
    _order: CallOrder
    _coalesced: list[Work] | None = None  # The Works since _start_coalescing().

    def _run(
        self, name: str, opts: Any, calls: Sequence[Call], result: Tensors, staging: Staging | None = None
    ) -> Work:
        """Runs the communicator's `calls` that make up one torch operation, and returns its Work."""
        timeout = seconds_of(opts.timeout)
        mark = profile.enter(name, staging.inputs if staging else []) if profile.watched() else None
        # Several calls are all queued first, so that those of a signal handler do not come between them.
        if not opts.asyncOp and mark is None and len(calls) == 1:
            _make_calls(calls, timeout=timeout)
            if staging:
                staging.copy_back()
            return Done(result)
        work = Work(_make_calls(calls, timeout=timeout, wait=False), result, staging)
        if mark is not None:
            profile.leave_with(work, mark)
        if not opts.asyncOp:
            work.wait()
            return work
        if staging:
            staging.precede_later_calls(work)
        if self._coalesced is not None:
            self._coalesced.append(work)
        return work

    def _share(self, error: InvalidArgument) -> None:
        share(self._comm, error)

    def _refuse(self, error: InvalidArgument, **options: Any) -> None:
        """Raises the error on all ranks, in place of a call that has an invalid argument."""
        self._share(error)
        raise error

    def _calls_for_pairs(
        self, staging: Staging, prepare: Callable[[Any, Any], Call], outputs: Any, inputs: Any
    ) -> list[Call]:
        """Returns prepare(output, input), a communicator call, for each pair of an output and an input.

        An invalid pair gets a call that raises InvalidArgument on all ranks instead.
        """
        if not outputs and not inputs:
            return [partial(self._refuse, InvalidArgument(f"{staging.operation}: got no tensors, wanted at least one"))]
        calls: list[Call] = []
        for out, x in zip_longest(outputs, inputs):
            try:
                if out is None or x is None:
                    raise InvalidArgument(f"{staging.operation}: got {len(outputs)} outputs for {len(inputs)} inputs")
                calls.append(prepare(out, x))
            except InvalidArgument as error:
                calls.append(partial(self._refuse, error))
        return calls

    # ---- Several calls as one

    def _start_coalescing(self, device: Any = None) -> None:
        self._coalesced = []

    def _end_coalescing(self, device: Any = None) -> Work:
        works, self._coalesced = self._coalesced or [], None
        return Works(works)


class Works(Work):
    """A Work that combines several operations."""

    def __init__(self, works: Sequence[Work]) -> None:
        super().__init__(
            [part for work in works for part in work._parts], [tensor for work in works for tensor in work._result]
        )
        self._works = works
        self.ranges = tuple(noted for work in works for noted in work.ranges)

    def _copy_back(self) -> None:
        for work in self._works:
            work._copy_back()


def _make_calls(calls: Sequence[Call], **options: Any) -> list[Any]:
    """Runs all calls and returns their results, or raises the first error at the end.

    It continues after a failure, since the other ranks make the remaining calls too.
    """
    done, failed = [], None
    for call in calls:
        try:
            done.append(call(**options))
        except Error as error:
            failed = failed or error
    if failed:
        raise failed
    return done

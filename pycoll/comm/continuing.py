"""A communicator whose interrupted reductions are finished by the survivors of a failure."""

import functools
import inspect
import time
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext, suppress
from copy import copy
from typing import Any

from .._core import Work
from ..base.arguments import wait_limit
from ..base.device_arrays import is_on_device
from ..base.logger import counted
from ..codec.feedback import Feedback
from ..errors import Error, PeerFailed, Timeout
from ..runtime.membership.backup import ArrayBackups, overlap
from ..runtime.membership.recovery import Recovery
from .call_streams import CallStreams, streams_of
from .communicator import Communicator
from .lifetime import refuse_fork


class ContinuingWork:
    """The Work of an asynchronous ContinuingCommunicator operation. `members` says which ranks contributed to it."""

    def __init__(self, future: Future[tuple[Any, list[int]]], name: str, streams: CallStreams | None = None) -> None:
        self._future, self._name, self._start_time, self._streams = future, name, time.monotonic(), streams

    def __repr__(self) -> str:
        state = "under way" if not self._future.done() else "failed" if self.exception() else "done"
        return f"<pycoll.Work {self._name}: {state}, started {time.monotonic() - self._start_time:.3f} s ago>"

    def done(self) -> bool:
        """Returns True once the operation has succeeded or failed."""
        refuse_fork("done", self._future)
        return self._future.done()

    def wait(self, timeout: float | None = None) -> None:
        """Waits until the operation is done, and raises its error if it failed.

        Raises Timeout after `timeout` seconds; the operation then keeps running.
        """
        refuse_fork("wait", self._future)
        if not futures.wait([self._future], wait_limit(timeout)).done:
            raise Timeout(f"wait: the operation was not done within {timeout:g} s; it is still running")
        if self._streams:  # also after a failure, which has restored the arrays
            self._streams.hold_up(None if self._future.exception() else self._future.result()[0])
        self._future.result()

    def synchronize(self, timeout: float | None = None) -> None:
        """Same as wait(): a ContinuingCommunicator's operation is done only once its GPU work has finished."""
        self.wait(timeout)

    def exception(self) -> BaseException | None:
        """Returns the operation's error, or None if it has succeeded or is still running."""
        return self._future.exception() if self.done() else None

    def _when_done(self, call: Callable[[], None]) -> None:
        self._future.add_done_callback(lambda _: call())

    def result(self) -> Any:
        """Waits, and returns the array with the result."""
        self.wait()
        return self._future.result()[0]

    @property
    def members(self) -> list[int]:
        """Waits, and returns the member numbers of the ranks that contributed to the result."""
        self.wait()
        return self._future.result()[1]


class ContinuingCommunicator:
    """Wraps a communicator, and replaces it with a communicator of the survivors when ranks are lost.

    ``pycoll.init(on_failure="continue")`` returns one. Any communicator can also be wrapped, if all its ranks do so.

    ::

        comm = pycoll.init(on_failure="continue", on_members=print)
        comm.allreduce(x)  # a rank dies: x is the survivors' sum, bitwise the same as without that rank

    The survivors repeat an interrupted allreduce, reduce, broadcast or barrier. Inputs are kept until all ranks have
    the result, so every operation costs two barriers, and an in-place one also a copy of its array. Operations whose
    result has a part for every rank (allgather, gather, scatter, reduce_scatter, alltoall) raise PeerFailed on all
    survivors, leave their arrays unchanged, and may be called again at once; `rank`, `size` and `members` describe the
    new group. The same applies to a broadcast or reduce whose root is lost.

    An operation on CUDA arrays counts as done only once its GPU work has finished, so the host waits for the device.

    Everything else is delegated to the current communicator: a failed send or recv must be repeated by its two ranks,
    and groups split from it are ordinary communicators.

    comm: must not be used directly afterwards.

    on_members: called after each membership change with the survivors' member numbers, on the thread that detects the
    change.
    """

    def __init__(self, comm: Communicator, on_members: Callable[[list[int]], object] | None = None) -> None:
        self._recovery = Recovery(comm, on_members)
        self._backups = ArrayBackups()
        self._thread: ThreadPoolExecutor | None = None
        self._last_future: Future[Any] | None = None  # The operation that was last submitted to the thread.

    @property
    def current(self) -> Communicator:
        """The current underlying communicator."""
        return self._recovery.comm

    @property
    def timeout(self) -> float:
        """Seconds that an operation may make no progress. It also applies to recovery after a rank is lost."""
        return self._recovery.comm.timeout

    @timeout.setter
    def timeout(self, seconds: float) -> None:
        self._recovery.comm.timeout = seconds

    def __getattr__(self, name: str) -> Any:
        if name == "_recovery":
            raise AttributeError(name)
        return getattr(self._recovery.comm, name)

    def __repr__(self) -> str:
        return f"<pycoll.ContinuingCommunicator over {self._recovery.comm!r}>"

    def grow(self) -> ContinuingCommunicator:
        """Admits processes that have asked to join and removes lost ranks, like Communicator.grow(). Returns self;
        `generation` shows whether the membership has changed."""
        self._drain()
        self._recovery.follow(self._recovery.comm.grow())
        return self

    def rejoin(self, wait: bool = True) -> ContinuingCommunicator:
        """After PartitionLost, asks to be admitted again, like Communicator.rejoin(). Returns self."""
        self._drain()
        self._recovery.follow(self._recovery.comm.rejoin(wait))
        return self

    def _drain(self) -> None:
        """Waits for the pending asynchronous operations, which must finish before the next operation starts."""
        if self._last_future:
            refuse_fork("wait", self._last_future)
            self._last_future.exception()

    def close(self) -> None:
        """Waits for pending operations, then leaves the group."""
        if self._thread:
            self._thread.shutdown()
        self._recovery.comm.close()

    def __enter__(self) -> ContinuingCommunicator:
        return self

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        if self._thread:
            self._thread.shutdown(wait=error is None, cancel_futures=error is not None)
        self._recovery.comm.__exit__(kind, error, trace)

    def _run(self, name: str, *args: Any, wait: bool = True, **kwargs: Any) -> Any:
        """Runs the operation `name` after all earlier ones, on a background thread if `wait` is False."""
        if "codec" in kwargs and "codec" not in _SIGNATURES[name].parameters:
            self._drain()
            return getattr(self._recovery.comm, name)(*args, **kwargs)  # which refuses it
        call = _SIGNATURES[name].bind(self._recovery.comm, *args, **kwargs)
        root_member = self._root_member(name, call)
        if wait:
            self._drain()
            return self._run_with_recovery(name, call, root_member, _call_blocking)[0]
        refuse_fork(name)
        if self._thread is None:
            self._thread = ThreadPoolExecutor(1, thread_name_prefix="pycoll-continue")
        streams = streams_of(_array_arguments(call.arguments))

        def finish() -> tuple[Any, list[int]]:
            with streams.entered() if streams else nullcontext():
                return self._run_with_recovery(
                    name, call, root_member, _call_async_and_wait if streams else _call_blocking
                )

        self._last_future = self._thread.submit(finish)
        return ContinuingWork(self._last_future, name, streams)

    def _root_member(self, name: str, call: inspect.BoundArguments) -> int | None:
        """Returns the member number of the call's root. Unlike a rank, that number stays the same when ranks are lost.

        Returns None if the operation has no root, or the root is not a valid rank.
        """
        parameter = _SIGNATURES[name].parameters.get("root")
        root, comm = call.arguments.get("root", parameter.default) if parameter else None, self._recovery.comm
        return comm.world_rank(root) if isinstance(root, int) and 0 <= root < comm.size else None

    def _run_with_recovery(
        self, name: str, call: inspect.BoundArguments, root_member: int | None, invoke: Callable[..., Any]
    ) -> tuple[Any, list[int]]:
        """Runs an operation to its end, recovering from lost ranks. Returns its result and the contributing members."""

        feedback = call.arguments.get("feedback")
        # PowerSGD replaces its factors, also with what an interrupted operation on a device has left.
        factors = (
            {key: copy(value) for key, value in feedback.factors.items()} if isinstance(feedback, Feedback) else {}
        )

        def work() -> tuple[Any, list[int]]:
            comm = self._recovery.comm
            members = comm.members
            if root_member is not None:
                call.arguments["root"] = members.index(root_member)
            return invoke(getattr(comm, name), call), members

        def undo(loss: Error) -> None:
            self._backups.restore()
            if isinstance(feedback, Feedback):
                feedback.factors = {key: copy(value) for key, value in factors.items()}
            if name not in REPEATED or (root_member is not None and root_member not in self._recovery.comm.members):
                raise _interrupted_error(name, loss, self._recovery.comm.size) from loss

        with suppress(TypeError, ValueError):  # The operation reports an invalid array on all ranks.
            self._backups.keep(_arrays_to_back_up(name, call.arguments), self.timeout)
        try:
            return self._recovery.run(work, undo)
        finally:
            self._backups.release()


def recovery_of(comm: ContinuingCommunicator) -> Recovery:
    """Waits for the communicator's pending operations, and returns its Recovery object."""
    comm._drain()
    return comm._recovery


def _call_blocking(operation: Callable[..., Any], call: inspect.BoundArguments) -> Any:
    return operation(*call.args[1:], **call.kwargs)


def _call_async_and_wait(operation: Callable[..., Any], call: inspect.BoundArguments) -> Any:
    """Starts the operation with wait=False, and then waits for it.

    A blocking call would stall the stream, which may be the one on which the caller has enqueued later work.
    """
    work = operation(*call.args[1:], **call.kwargs, wait=False)
    if isinstance(work, Work):  # PowerSGD's is no Work, and computes on that stream.
        work.synchronize()
    return work.result()


def _array_arguments(arguments: dict[str, Any]) -> list[Any]:
    """Returns all arrays among an operation's arguments, including the error-feedback residual."""
    passed = [arguments.get("x"), arguments.get("out"), getattr(arguments.get("feedback"), "residual", None)]
    return [x for each in passed for x in (each if isinstance(each, (list, tuple)) else [each]) if x is not None]


def _interrupted_error(name: str, error: Error, left: int) -> PeerFailed:
    failed = (error.rank, error.host, error.operation) if isinstance(error, PeerFailed) else ()
    return PeerFailed(f"{error}; the remaining {counted(left, 'rank')} can call {name} again", *failed)


def _arrays_to_back_up(name: str, arguments: dict[str, Any]) -> list[Any]:
    """Returns the arrays among an operation's arguments that it may have overwritten when it fails."""
    x, out, feedback = (arguments.get(what) for what in ("x", "out", "feedback"))
    arrays = [] if feedback is None or feedback.residual is None else [feedback.residual]
    if name == "broadcast":  # A kernel that stops waiting for the root copies the root's stale data.
        return [each for each in _array_arguments(arguments) if is_on_device(each)]
    if name == "allgather" and arguments.get("codec") is not None and out is not None and overlap(x, out):
        return [x, *arrays]  # A rank's own chunk is decoded too.
    if x is None or name not in ("allreduce", "reduce", "reduce_scatter"):
        return arrays
    parts = x if isinstance(x, (list, tuple)) else [x]
    in_place = name != "reduce_scatter" if out is None else isinstance(out, (list, tuple)) or overlap(parts[0], out)
    return [*parts, *arrays] if in_place else arrays


def _recovering_method(name: str) -> Callable[..., Any]:
    method = getattr(Communicator, name)

    @functools.wraps(method)
    def operation(self: ContinuingCommunicator, *args: Any, **kwargs: Any) -> Any:
        return self._run(name, *args, **kwargs)

    return operation


#: Survivors repeat the operations in REPEATED. Those in RAISED have a part for every rank, which the caller relies on.
REPEATED = ("allreduce", "reduce", "broadcast", "barrier", "broadcast_object", "allgather_object", "gather_object")
RAISED = ("allgather", "gather", "scatter", "reduce_scatter", "alltoall", "scatter_object")
_SIGNATURES = {name: inspect.signature(getattr(Communicator, name)) for name in REPEATED + RAISED}
for _name in REPEATED + RAISED:
    setattr(ContinuingCommunicator, _name, _recovering_method(_name))

"""A communicator whose sums are finished by those that survive a failure."""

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
from ..runtime.membership.backup import Kept, overlap
from ..runtime.membership.recovery import Recovery
from .call_streams import CallStreams, streams_of
from .communicator import Communicator
from .lifetime import refuse_fork


class ContinuingWork:
    """An operation under way. `members`, once it is done: whose numbers are in the result, as numbers in the job."""

    def __init__(self, future: Future[tuple[Any, list[int]]], name: str, streams: CallStreams | None = None) -> None:
        self._future, self._name, self._since, self._streams = future, name, time.monotonic(), streams

    def __repr__(self) -> str:
        state = "under way" if not self._future.done() else "failed" if self.exception() else "done"
        return f"<pycoll.Work {self._name}: {state}, started {time.monotonic() - self._since:.3f} s ago>"

    def done(self) -> bool:
        """True once the operation has ended, well or not."""
        refuse_fork("done", self._future)
        return self._future.done()

    def wait(self, timeout: float | None = None) -> None:
        """Returns when the operation is done; raises what it raised, and Timeout after so many seconds, though the
        operation goes on."""
        refuse_fork("wait", self._future)
        if not futures.wait([self._future], wait_limit(timeout)).done:
            raise Timeout(f"wait: the operation was not done within {timeout:g} s; it is still running")
        if self._streams:  # also after a failure, which has restored the arrays
            self._streams.hold_up(None if self._future.exception() else self._future.result()[0])
        self._future.result()

    def synchronize(self, timeout: float | None = None) -> None:
        """As wait(): an operation is done only when its devices are."""
        self.wait(timeout)

    def exception(self) -> BaseException | None:
        """The error of an operation that has ended; None if there was none, or it goes on."""
        return self._future.exception() if self.done() else None

    def _when_done(self, call: Callable[[], None]) -> None:
        self._future.add_done_callback(lambda _: call())

    def result(self) -> Any:
        """Waits; the array with the result."""
        self.wait()
        return self._future.result()[0]

    @property
    def members(self) -> list[int]:
        """Waits; the ranks that the result is of."""
        self.wait()
        return self._future.result()[1]


class ContinuingCommunicator:
    """Wraps a communicator and replaces it with its successor when ranks are lost. Created by
    ``pycoll.init(on_failure="continue")``, or from any communicator, by all its ranks.

    ::

        comm = pycoll.init(on_failure="continue", on_members=print)
        comm.allreduce(x)  # a rank dies: x is the sum of the others, to the bit what these get by themselves

    The survivors repeat an interrupted allreduce, reduce, broadcast or barrier. Inputs are kept until all ranks have
    the result, so every operation costs two barriers, and an in-place one also a copy of its array. Operations whose
    result has a part for every rank (allgather, gather, scatter, reduce_scatter, alltoall) raise PeerFailed on all
    survivors, leave their arrays unchanged, and may be called again at once; `rank`, `size` and `members` describe the
    new group. The same applies to a broadcast or reduce whose root is lost.

    An operation on CUDA arrays is done only when the device is, so the host waits for that.

    Everything else is delegated to the current communicator: a failed send or recv must be repeated by its two ranks,
    and groups split from it are ordinary communicators.

    comm: must not be used directly afterwards. on_members: called after each membership change with the survivors'
    member numbers, on the thread that detects the change.
    """

    def __init__(self, comm: Communicator, on_members: Callable[[list[int]], object] | None = None) -> None:
        self._recovery = Recovery(comm, on_members)
        self._kept = Kept()
        self._thread: ThreadPoolExecutor | None = None
        self._last: Future[Any] | None = None  # that was given to the thread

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
        """Waits for the operations under way, which come before whatever the caller does next."""
        if self._last:
            refuse_fork("wait", self._last)
            self._last.exception()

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

    def _run(self, name: str, *given: Any, wait: bool = True, **named: Any) -> Any:
        """An operation, in the order of the calls."""
        if "codec" in named and "codec" not in _SIGNATURES[name].parameters:
            self._drain()
            return getattr(self._recovery.comm, name)(*given, **named)  # which refuses it
        call = _SIGNATURES[name].bind(self._recovery.comm, *given, **named)
        chief = self._chief(name, call)
        if wait:
            self._drain()
            return self._finish(name, call, chief, _blocking)[0]
        refuse_fork(name)
        if self._thread is None:
            self._thread = ThreadPoolExecutor(1, thread_name_prefix="pycoll-continue")
        streams = streams_of(_arrays(call.arguments))

        def finish() -> tuple[Any, list[int]]:
            with streams.entered() if streams else nullcontext():
                return self._finish(name, call, chief, _asynchronous if streams else _blocking)

        self._last = self._thread.submit(finish)
        return ContinuingWork(self._last, name, streams)

    def _chief(self, name: str, call: inspect.BoundArguments) -> int | None:
        """The root's number in the job, which does not change; None if there is none, or no such rank."""
        parameter = _SIGNATURES[name].parameters.get("root")
        root, comm = call.arguments.get("root", parameter.default) if parameter else None, self._recovery.comm
        return comm.world_rank(root) if isinstance(root, int) and 0 <= root < comm.size else None

    def _finish(
        self, name: str, call: inspect.BoundArguments, chief: int | None, make: Callable[..., Any]
    ) -> tuple[Any, list[int]]:
        """The operation from its beginning to its end; also the members that its result is of."""

        feedback = call.arguments.get("feedback")
        # PowerSGD replaces its factors, also with what an interrupted operation on a device has left.
        factors = (
            {key: copy(value) for key, value in feedback.factors.items()} if isinstance(feedback, Feedback) else {}
        )

        def work() -> tuple[Any, list[int]]:
            comm = self._recovery.comm
            members = comm.members
            if chief is not None:
                call.arguments["root"] = members.index(chief)
            return make(getattr(comm, name), call), members

        def undo(loss: Error) -> None:
            self._kept.restore()
            if isinstance(feedback, Feedback):
                feedback.factors = {key: copy(value) for key, value in factors.items()}
            if name not in REPEATED or (chief is not None and chief not in self._recovery.comm.members):
                raise _unfinished(name, loss, self._recovery.comm.size) from loss

        with suppress(TypeError, ValueError):  # of what is no array; the operation says so on all ranks
            self._kept.keep(_changed(name, call.arguments), self.timeout)
        try:
            return self._recovery.run(work, undo)
        finally:
            self._kept.release()


def recovery_of(comm: ContinuingCommunicator) -> Recovery:
    """Returns the communicator's recovery loop, once no operation under way is using it."""
    comm._drain()
    return comm._recovery


def _blocking(operation: Callable[..., Any], call: inspect.BoundArguments) -> Any:
    return operation(*call.args[1:], **call.kwargs)


def _asynchronous(operation: Callable[..., Any], call: inspect.BoundArguments) -> Any:
    """A blocking call would hold up the stream, which may be the caller's, on which the caller has gone on."""
    work = operation(*call.args[1:], **call.kwargs, wait=False)
    if isinstance(work, Work):  # and not PowerSGD's, which computes on that stream
        work.synchronize()
    return work.result()


def _arrays(arguments: dict[str, Any]) -> list[Any]:
    """All that an operation was given."""
    given = [arguments.get("x"), arguments.get("out"), getattr(arguments.get("feedback"), "residual", None)]
    return [x for each in given for x in (each if isinstance(each, (list, tuple)) else [each]) if x is not None]


def _unfinished(name: str, error: Error, left: int) -> PeerFailed:
    failed = (error.rank, error.host, error.operation) if isinstance(error, PeerFailed) else ()
    return PeerFailed(f"{error}; the remaining {counted(left, 'rank')} can call {name} again", *failed)


def _changed(name: str, arguments: dict[str, Any]) -> list[Any]:
    """What an operation that fails may have changed of what it was given."""
    x, out, feedback = (arguments.get(what) for what in ("x", "out", "feedback"))
    arrays = [] if feedback is None or feedback.residual is None else [feedback.residual]
    if name == "broadcast":  # A kernel that gives up on the root copies whatever the root has shown before.
        return [each for each in _arrays(arguments) if is_on_device(each)]
    if name == "allgather" and arguments.get("codec") is not None and out is not None and overlap(x, out):
        return [x, *arrays]  # A rank's own chunk is decoded too.
    if x is None or name not in ("allreduce", "reduce", "reduce_scatter"):
        return arrays
    parts = x if isinstance(x, (list, tuple)) else [x]
    in_place = name != "reduce_scatter" if out is None else isinstance(out, (list, tuple)) or overlap(parts[0], out)
    return [*parts, *arrays] if in_place else arrays


def _continued(name: str) -> Callable[..., Any]:
    method = getattr(Communicator, name)

    @functools.wraps(method)
    def operation(self: ContinuingCommunicator, *given: Any, **named: Any) -> Any:
        return self._run(name, *given, **named)

    return operation


#: What survivors finish by themselves. The others' results have a part for every rank, and a caller who counts on it.
REPEATED = ("allreduce", "reduce", "broadcast", "barrier", "broadcast_object", "allgather_object", "gather_object")
RAISED = ("allgather", "gather", "scatter", "reduce_scatter", "alltoall", "scatter_object")
_SIGNATURES = {name: inspect.signature(getattr(Communicator, name)) for name in REPEATED + RAISED}
for _name in REPEATED + RAISED:
    setattr(ContinuingCommunicator, _name, _continued(_name))

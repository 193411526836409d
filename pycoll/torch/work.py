"""The Work objects by which torch waits for operations in flight."""

import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from .. import _core
from ..runtime.torch_internals.dynamo import not_traced, on_methods
from ..runtime.torch_internals.held_by_cpp import can_count, keep
from ..runtime.torch_internals.modes import register_work, unobserved
from ..runtime.torch_internals.operators import owned_by_cpp
from .completion import completions
from .staging import Staging

_init_base_work = dist.Work.__init__

Marks = Sequence[tuple[torch.device, Any]]  # An event for each CUDA device.

_LOCK_TIMEOUT = 1.0  # Seconds that the communicator's thread waits for another to copy results back.


def as_seconds(timeout: timedelta | float) -> float:
    """Returns a timeout in seconds. torch's bindings accept a number wherever they accept a timedelta."""
    return timeout.total_seconds() if hasattr(timeout, "total_seconds") else float(timeout)


def seconds_of(timeout: timedelta | float | None) -> float | None:
    """Returns a timeout in seconds, or None if it is unset. torch represents an unset timeout as 0 or -1 ms."""
    seconds = as_seconds(timeout) if timeout is not None else 0
    return seconds if seconds > 0 else None


def mark(tensors: Sequence[torch.Tensor]) -> Marks:
    """Records an event on the current stream of each of the tensors' CUDA devices."""
    devices = {tensor.device for tensor in tensors if tensor.is_cuda}
    return [(device, torch.cuda.current_stream(device).record_event()) for device in devices]


def _wait_for_marks(marks: Marks) -> None:
    for device, event in marks:
        torch.cuda.current_stream(device).wait_event(event)


@on_methods(not_traced)
class Work(dist.Work):
    """The handle of one torch operation, which consists of one or more operations of the C++ core.

    For CUDA tensors, wait() makes the current stream wait and does not block the caller, as with NCCL.

    parts: the works of the core's operations.
    result: the tensors that result() and the future return.
    staging: holds the temporary copies that must be written back to the caller's tensors, if any.
    """

    _comm: object = None  # It keeps a group that is dropped open, until the operation has been waited for.
    _staging: Staging | None = None
    _copied: Marks = ()  # These events follow the copies that were written back.
    _future: Any = None
    _is_registered = False  # It is in torch's registry, under its tensors.
    _can_wait_directly = True  # It has no future, and is not registered.
    ranges: tuple[Any, ...] = ()  # These futures complete when the profiler's ranges have ended.

    def __init__(self, parts: Sequence[_core.Work], result: list[torch.Tensor], staging: Staging | None = None) -> None:
        _init_base_work(self)
        self._parts, self._result, self._staging = parts, result, staging
        self._lock = threading.RLock()  # A signal handler may wait for the Work whose wait it has interrupted.
        if staging and staging.has_copies and staging.is_on_host:
            parts[-1]._deliver_by(self._deliver)

    def _deliver(self) -> None:
        """Copies staged results into the caller's tensors before the group's next collective runs.

        So a program that calls barrier() in place of wait() still sees the results.
        """
        # Its holder may be in a signal handler that waits for this thread.
        if self._lock.acquire(timeout=_LOCK_TIMEOUT):
            try:
                with suppress(RuntimeError):  # Whoever waits gets here again, and raises it.
                    self._end()
            finally:
                self._lock.release()

    def _register(self) -> None:
        """Registers the Work with torch, so that wait_tensor() in compiled graphs waits for it."""
        if self._parts:
            self._is_registered, self._can_wait_directly = True, False
            for tensor in self._result:
                register_work(tensor, self)

    def boxed(self) -> Any:
        """Returns the Work as a TorchScript object, for a torch.ops.c10d operator to return.

        The Work stays alive even if that object is the only reference to it.
        """
        if not can_count():
            return owned_by_cpp(self).boxed()
        boxed = dist.Work.boxed(self)
        keep(self)
        return boxed

    def wait(self, timeout: timedelta | float | None = None) -> bool:
        """Waits for the operation and returns True, or raises its error.

        If `timeout` expires, the wait raises but the operation keeps running.
        """
        self._end(seconds_of(timeout))
        self._comm = None
        for profiled in self.ranges:
            profiled.wait()
        if self._future is not None and all(tensor.is_cpu for tensor in self._result):
            self._future.wait()  # Its value() may be asked for next.
        if self._is_registered:  # Nothing else takes it out of torch's registry.
            self._is_registered = False
            for tensor in self._result:
                unobserved(torch.ops._c10d_functional.wait_tensor, tensor)
        return True

    def _end(self, seconds: float | None = None) -> list[torch.Tensor]:
        if seconds is None:
            for part in self._parts:
                part.wait()
        else:
            end = time.monotonic() + seconds
            for part in self._parts:
                part.wait(seconds)
                seconds = max(end - time.monotonic(), 0)
        self._copy_back()
        return self._result

    def _copy_back(self) -> None:
        with self._lock:
            if (staging := self._staging) is None:
                _wait_for_marks(self._copied)  # The first to wait has made them, maybe on another stream.
            elif staging.has_copies:
                staging.copy_back()
                self._copied = mark(self._result)
            self._staging = None

    def is_completed(self) -> bool:
        if not all(part.done() for part in self._parts):
            return False
        if self._error() is None:
            self._copy_back()
        return self._future is None or self._future.done()

    def _error(self) -> BaseException | None:
        return next((error for part in self._parts if (error := part.exception())), None)

    def is_success(self) -> bool:
        return self.is_completed() and self._error() is None

    def exception(self) -> BaseException | None:
        """Returns the error of an operation that has ended, or None if it has succeeded or is still running."""
        return self._error() if self.is_completed() else None

    def synchronize(self) -> None:
        self.wait()

    def result(self) -> list[torch.Tensor]:
        self.wait()
        return self._result

    def source_rank(self) -> int:
        """Waits for a receive, and returns the sender's rank in the group."""
        self.wait()
        return self._parts[0].source or 0

    _source_rank = source_rank

    def get_future(self) -> Any:
        """Returns a future of the list of result tensors."""
        with self._lock:
            if self._future is not None:
                return self._future
            # The streams of callbacks, and of any thread that waits for the future, wait for the device's work.
            marks = mark(self._result)  # Parts of the result may be the current stream's own work.
            devices: list[Any] = [device for device, _ in marks]
            done: torch.futures.Future[Any] = torch.futures.Future(devices=devices)

            def result(_: object) -> list[torch.Tensor]:
                _wait_for_marks(marks)
                for profiled in self.ranges:  # A range that ends after the profiler would write to freed memory.
                    profiled.wait()
                return self._end()

            # An error raised in a callback is one for C++ too; one given to set_exception() is not.
            self._future, self._can_wait_directly = done.then(result), False
        if torch._C._current_graph_task_id() != -1:
            # In a backward pass DistributedDataParallel waits for the future at the end, in C++, where every error is a
            # RuntimeError. This callback runs before that wait, and raises the error with its own type.
            torch.autograd.Variable._execution_engine.queue_callback(self._end)
        if all(part.done() for part in self._parts):
            done.set_result(self._result)
        else:
            self.complete(done, devices[0] if devices else None)
        return self._future

    def complete(self, future: torch.futures.Future[Any], device: torch.device | None = None) -> None:
        """Arranges for another thread to set the future when the operation has succeeded or failed."""
        completions.complete_after(self._parts, future, device)


@on_methods(not_traced)
class InPlace(Work):
    """A lightweight Work for the fast path: a single operation, with no copies to write back and no profiler range."""

    _lock = threading.RLock()  # All instances share it, since it is held only to make a future.

    def wait(self, timeout: timedelta | float | None = None) -> bool:
        if timeout or not self._can_wait_directly:  # C++ gives a timeout of 0 for none.
            return super().wait(timeout)
        self._parts[0].wait()
        self._comm = None
        return True


@on_methods(not_traced)
class InPlaceMessage(InPlace):
    """The Work of a fast-path send or receive, of which programs may post thousands at once.

    It uses slots and holds no tuple or list, so that each Work is only one object for the garbage collector to track.
    """

    __slots__ = ("_comm", "_part", "_tensor")
    _part: _core.Work
    _tensor: torch.Tensor

    @property
    def _parts(self) -> Sequence[_core.Work]:  # type: ignore[override]
        return (self._part,)

    @property
    def _result(self) -> list[torch.Tensor]:  # type: ignore[override]
        return [self._tensor]


@on_methods(not_traced)
class Done(Work):
    """The Work of an operation that had already ended when its call returned."""

    def __init__(self, result: list[torch.Tensor]) -> None:
        super().__init__((), result)

    def wait(self, timeout: timedelta | float | None = None) -> bool:
        return True

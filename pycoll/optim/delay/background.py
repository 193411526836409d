"""Averages one step's gradients on a background thread, while the script computes the next step's gradients.

The thread also runs a codec's computations between all-reduces. So the averaging finishes whatever the script does on
other ranks, and a single rank can wait for it without a collective call.
"""

import math
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext
from typing import Any

import torch

from ...comm.internal import await_devices
from ...errors import Error
from ...training.gradients.auto.link_probe import Workload
from ..averaging import GradientAveraging
from ..buckets import Named
from ..buckets.builder import BucketBuilder
from ..buckets.queue import BucketQueue
from ..group import Group
from ..parameters.parameter_set import ParameterSet
from .estimate import MeanEstimate


class CopiedParameters(ParameterSet):
    """Copies of the trained parameters of a ParameterSet.

    The copies receive the averaged gradients, while the originals receive the next step's gradients.
    """

    def __init__(self, originals: ParameterSet) -> None:
        super().__init__(originals.optimizer, None)
        self._originals = originals
        self.copy_of: dict[torch.Tensor, torch.Tensor] = {}

    def add_copies(self, named: list[Named], copies: list[torch.Tensor]) -> None:
        for (name, parameter), copy in zip(named, copies, strict=True):
            self.copy_of[parameter] = copy
            self.trained.append((name, copy))

    def named(self, *, is_strict: bool = False) -> list[Named]:
        return [(name, self.copy_of.get(p, p)) for name, p in self._originals.named(is_strict=is_strict)]

    def gradients(self) -> list[torch.Tensor]:
        return [copy.grad for _, copy in self.trained if copy.grad is not None]


class BackgroundAveraging(GradientAveraging):
    """Gradient averaging that runs on a background thread.

    From start() to wait(), the thread alone may use the buckets, the reducer and the group's communicator.
    """

    def __init__(
        self, group: Group, copies: CopiedParameters, buckets: BucketQueue[Any], builder: BucketBuilder
    ) -> None:
        super().__init__(group, copies, buckets, builder)
        self.copies, self.estimate = copies, MeanEstimate(copies.copy_of)
        self._pool = ThreadPoolExecutor(1, "pycoll-delay")
        self._thread: threading.Thread | None = None
        self._future: Future[None] | None = None
        self._error: BaseException | None = None
        self._stream: Any = None

    def adapt(self) -> None:
        """Lets codec="auto" choose the codec for the next averaging. Collective in the steps where it decides."""
        if self._reducer.auto:
            self._reducer.adapt(self.describe)
            self._builder.after_choice()

    def describe(self, work: Workload) -> Workload:
        """Returns the Workload for codec="auto", marked as delayed and with the parameters in place of their copies.

        Only the model's own parameters have the script's hooks.
        """
        parameter_of = {copy: parameter for parameter, copy in self.copies.copy_of.items()}
        return work._replace(is_delayed=True, matrices=[parameter_of[copy] for copy in work.matrices])

    def start(self, *, has_overflowed: bool) -> None:
        """Copies the current gradients, and starts to average the copies on the background thread. Collective.

        Each parameter's .grad becomes an estimate of the mean gradient.

        has_overflowed: send NaN in place of this rank's gradients.
        """
        if self._error:
            raise self._error
        self._builder.begin_round()
        for parameter, copy in reversed(self.copies.copy_of.items()):
            copy.grad = gradient = parameter.grad
            if gradient is None:
                continue
            self._buckets.receive(copy)
            assert copy.grad is not None
            if gradient.is_sparse or gradient.data_ptr() == copy.grad.data_ptr():  # The bucket has taken its memory.
                parameter.grad = copy.grad.clone()
            if has_overflowed:
                copy.grad.fill_(math.nan)
        self.estimate.replace_gradients()
        if (first := next(iter(self.copies.copy_of), None)) is not None and first.is_cuda:
            self._stream = self._stream or torch.cuda.Stream(first.device, priority=-1)
            self._stream.wait_stream(torch.cuda.current_stream(first.device))
        self._future = self._pool.submit(self._run)

    def wait(self, *, is_due: bool = False) -> None:
        """Waits for the averaging that start() has begun, if any. If it has failed, the first call raises its error.

        is_due: the next step needs the mean gradients now. codec="auto" times only these waits, since other waits
            overlap no computation under any codec.
        """
        if self._future is None:
            return
        if threading.current_thread() is self._thread:  # The garbage collector may run on any thread.
            raise Error(f"{self._group.caller} was dropped before its last update; call close() to apply that")
        begin = time.perf_counter()
        self._error, self._future = self._future.exception(), None  # Each of its collectives has a deadline.
        if self._error:
            raise self._error
        if self._reducer.auto:
            self._reducer.auto.timer.note_wait(time.perf_counter() - begin if is_due else 0.0)

    def close(self) -> None:
        self._pool.shutdown(wait=False)

    def _run(self) -> None:
        self._thread = threading.current_thread()
        with torch.cuda.stream(self._stream) if self._stream else nullcontext():
            self.estimate.note_own()
            self._finish_round()
            self.estimate.note_means()
            self._reducer.end_step()
            if self._stream:
                await_devices(self._group.comm)
                self._stream.synchronize()

    def _after_launches(self) -> None:
        """Does nothing. Group.after_launches() reads the model and the optimizer, so the script's thread calls it."""

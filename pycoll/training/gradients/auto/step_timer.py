"""Times real training steps for codec="auto". On a GPU it uses events, since the host only enqueues work."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import torch

_KEPT_STEPS = 8  # Only so many of the latest steps count.


class BucketTime(NamedTuple):
    """elements: those that a codec would take. splits: the others would then need a collective of their own.

    ready: seconds after the step's first bucket. seconds: of its collective, without the wait for earlier ones, or
    None if its end was not seen.
    """

    elements: int
    ready: float
    seconds: float | None
    splits: bool = False


class StepTime(NamedTuple):
    """seconds: all of a step, with loading, accumulation and the optimizer. waited: after its last bucket was ready."""

    seconds: float
    waited: float
    buckets: list[BucketTime]


@dataclass(slots=True)
class _Bucket:
    elements: int
    splits: bool
    ready: Any
    end: Any = None


@dataclass(slots=True)
class _Step:
    begin: Any
    end: Any
    paused: float
    buckets: list[_Bucket]
    waited: float | None = None


class StepTimer:
    """A point in time is a number of the host's clock, or an event on the current stream once a bucket was on a GPU."""

    def __init__(self) -> None:
        self._device: torch.device | None = None
        self._steps: deque[_Step] = deque(maxlen=_KEPT_STEPS)
        self._buckets: list[_Bucket] = []
        self._begin, self._paused = self._now(), 0.0

    def note_bucket(self, like: Any, elements: int, *, splits: bool = False) -> Callable[[], None]:
        """Called when a collective starts. Any thread calls the result at its end. like: is on the same device."""
        if self._device is None and getattr(like, "is_cuda", False):
            self._device, self._buckets = like.device, []
            self._begin, self._paused = self._now(), self._begin - time.perf_counter() + self._paused
        bucket = _Bucket(elements, splits, self._now())
        self._buckets.append(bucket)
        return lambda: setattr(bucket, "end", self._now())

    def end_step(self) -> None:
        """Called where no bucket is under way. The first call after a step's buckets counts."""
        if self._buckets:
            now = self._now()
            self._steps.append(_Step(self._begin, now, self._paused, self._buckets))
            self._begin, self._paused, self._buckets = now, 0.0, []

    def note_wait(self, seconds: float) -> None:
        """The last step's buckets travelled during the next step, which has waited only so long for them."""
        if self._steps:
            self._steps[-1].waited = seconds

    def steps(self) -> list[StepTime]:
        """Since the last reset(). It waits for the device to reach the last one's end, but not for later work."""
        return [_read(step) for step in self._steps]

    def reset(self, paused: float) -> None:
        """Forgets the steps that have ended. paused: seconds of the present one that were not spent on training."""
        self._steps.clear()
        self._paused += paused

    @contextmanager
    def paused(self) -> Iterator[None]:
        """For a wait that is neither computation nor a bucket's. On a GPU, the device may be computing meanwhile."""
        begin = time.perf_counter()
        yield
        if self._device is None:
            self._paused += time.perf_counter() - begin

    def _now(self) -> Any:
        if self._device is None:
            return time.perf_counter()
        import torch

        event = torch.cuda.Event(enable_timing=True)
        event.record(torch.cuda.current_stream(self._device))
        return event


def _read(step: _Step) -> StepTime:
    first, done, times = step.buckets[0].ready, 0.0, []
    whole = _seconds(first, step.end)
    for bucket in step.buckets:
        ready, seconds = _seconds(first, bucket.ready), None
        if bucket.end is not None:
            start = max(ready, done)
            done = max(start, min(_seconds(first, bucket.end), whole))
            seconds = done - start
        times.append(BucketTime(bucket.elements, ready, seconds, bucket.splits))
    waited = (whole if times[-1].seconds is None else done) - times[-1].ready if step.waited is None else step.waited
    return StepTime(max(_seconds(step.begin, step.end) - step.paused, waited), waited, times)


def _seconds(begin: Any, end: Any) -> float:
    if isinstance(end, float):
        return float(end - begin)
    begin.synchronize()
    end.synchronize()
    return max(float(begin.elapsed_time(end)) / 1e3, 0.0)  # Events of different streams may come in either order.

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
    """The size and the timing of one bucket in a step.

    elements: the number of elements that a codec would compress.
    ready: the seconds from the step's first bucket until this one was ready.
    seconds: the duration of its collective, without the wait for earlier collectives, or None if its end was not
        observed.
    splits: with a codec, the uncompressed elements would need a collective of their own.
    """

    elements: int
    ready: float
    seconds: float | None
    splits: bool = False


class StepTime(NamedTuple):
    """The timing of one step.

    seconds: the whole step, including data loading, accumulation and the optimizer.
    waited: the seconds spent waiting after the last bucket was ready.
    """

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


class StepTimer:
    """Times steps and their buckets, by the host's clock or, once a bucket was on a GPU, by CUDA events."""

    def __init__(self) -> None:
        self._device: torch.device | None = None
        self._steps: deque[_Step] = deque(maxlen=_KEPT_STEPS)
        self._buckets: list[_Bucket] = []
        self._begin, self._paused = self._now(), 0.0

    def note_bucket(self, like: Any, elements: int, *, splits: bool = False) -> Callable[[], None]:
        """Records the start of a bucket's collective, and returns a function that any thread calls at its end.

        like: an array on the bucket's device.
        """
        if self._device is None and getattr(like, "is_cuda", False):
            self._device, self._buckets = like.device, []
            self._begin, self._paused = self._now(), self._begin - time.perf_counter() + self._paused
        bucket = _Bucket(elements, splits, self._now())
        self._buckets.append(bucket)
        return lambda: setattr(bucket, "end", self._now())

    def end_step(self) -> None:
        """Records the end of a step. Call it when no bucket is pending.

        Does nothing if no bucket has been recorded since the last call.
        """
        if self._buckets:
            now = self._now()
            self._steps.append(_Step(self._begin, now, self._paused, self._buckets))
            self._begin, self._paused, self._buckets = now, 0.0, []

    def steps(self) -> list[StepTime]:
        """Returns the timings of the latest steps since reset().

        On a GPU it waits for the end of the last recorded step, but not for later work.
        """
        return [_times_of(step) for step in self._steps]

    def reset(self, paused: float) -> None:
        """Forgets the finished steps.

        paused: seconds to exclude from the current step's time, because they were not spent on training.
        """
        self._steps.clear()
        self._paused += paused

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Returns a context whose duration is excluded from the step's time, for waits unrelated to the buckets.

        On a GPU nothing is excluded, since the GPU may compute meanwhile.
        """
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


def _times_of(step: _Step) -> StepTime:
    first, done, times = step.buckets[0].ready, 0.0, []
    whole = _seconds_between(first, step.end)
    for bucket in step.buckets:
        ready, seconds = _seconds_between(first, bucket.ready), None
        if bucket.end is not None:
            start = max(ready, done)
            done = max(start, min(_seconds_between(first, bucket.end), whole))
            seconds = done - start
        times.append(BucketTime(bucket.elements, ready, seconds, bucket.splits))
    waited = (whole if times[-1].seconds is None else done) - times[-1].ready
    return StepTime(max(_seconds_between(step.begin, step.end) - step.paused, waited), waited, times)


def _seconds_between(begin: Any, end: Any) -> float:
    if isinstance(end, float):
        return float(end - begin)
    begin.synchronize()
    end.synchronize()
    return max(float(begin.elapsed_time(end)) / 1e3, 0.0)  # Events of different streams may come in either order.

"""Times the parts of a training step for codec="auto". On a GPU it uses events, since the host only enqueues work."""

from __future__ import annotations

import math
import time
from collections import deque
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import torch


class Step(NamedTuple):
    """Seconds: from one average to the last gradient of the next, of the backward pass, and waited after it."""

    compute: float
    backward: float
    waited: float


class StepTimer:
    """Keeps the shortest time of each part, which ignores pauses such as evaluations.

    A point in time is a number of the host's clock, or an event on the current stream once a gradient was on a GPU.
    """

    def __init__(self) -> None:
        self._device: torch.device | None = None
        self._averaged: Any = None
        self._first: Any = None  # These are the times of the first and the last gradient.
        self._last: Any = None
        self._unread: deque[tuple[Any, Any, Any, Any]] = deque()  # The device may not have reached these steps yet.
        self._best = Step(math.inf, math.inf, math.inf)

    def note_gradient(self, gradient: torch.Tensor | None) -> None:
        """Called in the backward pass whose gradients are sent. None stands for one in host memory."""
        if self._device is None and gradient is not None and gradient.is_cuda:
            self._device, self._averaged, self._first = gradient.device, None, None
        self._last = self._now()
        if self._first is None:
            self._first = self._last

    def note_average(self) -> None:
        """Called when a step's communication has ended, or the current stream waits for its end."""
        now = self._now()
        first, last = (now, now) if self._first is None else (self._first, self._last)
        self._unread.append((self._averaged, first, last, now))
        self._averaged, self._first = now, None
        while self._unread and all(event.query() for event in _events(self._unread[0])):
            self._read(*self._unread.popleft())

    def best(self) -> Step:
        """Since the last reset(). It waits for the device to reach the last average, but not for later work."""
        while self._unread:
            for event in _events(self._unread[0]):
                event.synchronize()
            self._read(*self._unread.popleft())
        return self._best

    def reset(self) -> None:
        """Forgets the steps so far. The next one begins now."""
        self._unread.clear()
        self._best, self._averaged = Step(math.inf, math.inf, math.inf), self._now()

    def _now(self) -> Any:
        if self._device is None:
            return time.perf_counter()
        import torch

        event = torch.Event(self._device, enable_timing=True)
        event.record(torch.cuda.current_stream(self._device))
        return event

    def _read(self, averaged: Any, first: Any, last: Any, end: Any) -> None:
        backward = _seconds(first, last)
        # Before the first average, the forward pass is taken for half of the backward pass.
        compute = 1.5 * backward if averaged is None else _seconds(averaged, last)
        self._best = Step(*map(min, self._best, (compute, backward, _seconds(last, end))))


def _events(times: tuple[Any, ...]) -> list[Any]:
    return [each for each in times if each is not None and not isinstance(each, float)]


def _seconds(begin: Any, end: Any) -> float:
    # Events of different streams may be reached in either order.
    return end - begin if isinstance(end, float) else max(begin.elapsed_time(end) / 1e3, 0.0)

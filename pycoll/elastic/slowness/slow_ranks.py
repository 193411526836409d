"""Whom the others wait for: a rank's own time a step beside theirs, and what communication takes beside what it took.

In synchronous training all ranks' steps take equally long. Who is slow is busy for most of it, and waits least.
Nothing here communicates: ranks that are shown the same come to the same.
"""

import math
import statistics
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from .outliers import Usual, usual_seconds

SLOW, WELL = 1.25, 1.1  # times the median: beyond the first a rank is named, within the second it has recovered
SLOW_LINKS, WELL_LINKS = 1.5, 1.2  # the same of what communication takes
MATTERS = 0.05  # of a step: less is not worth a word
WINDOWS, SECONDS = 2, 1.0  # that something must last before it is said: another program's moment is not worth it
MEMORY, LEAST_MEMORY = 50, 5  # windows that communication is compared with


class Window(NamedTuple):
    """Seconds a step of one rank. busy: the median, and mad its median absolute deviation, of what the rank did by
    itself. waiting: the mean of what it waited for others, and for data on their way."""

    busy: float
    mad: float
    waiting: float


class Slowness(NamedTuple):
    """What a callback is given. rank: who, or None: links. slow: False where that is over. evidence: a sentence."""

    rank: int | None
    slow: bool
    evidence: str


class Verdict:
    """Slow or not. Changes once the contrary has been seen in several windows in a row, and for a while."""

    def __init__(self) -> None:
        self.slow = False
        self._windows, self._seconds = 0, 0.0

    def changes(self, slow: bool, seconds: float) -> bool:
        """seconds: that the window lasted."""
        if slow == self.slow:
            self._windows, self._seconds = 0, 0.0
            return False
        self._windows, self._seconds = self._windows + 1, self._seconds + seconds
        if self._windows < WINDOWS or self._seconds < SECONDS:
            return False
        self.slow, self._windows, self._seconds = slow, 0, 0.0
        return True


class SlowRanks:
    """Compares the ranks after each window. steps: of a window. names: of the ranks, for sentences."""

    def __init__(self, names: Sequence[str], steps: int) -> None:
        self._names, self._steps = names, steps
        self._verdicts = [Verdict() for _ in names]

    def compare(self, windows: Sequence[Window]) -> list[Slowness]:
        """What has changed. windows: of all ranks, in order."""
        among = usual_seconds([window.busy for window in windows])
        # The median of n steps strays by 1.86/sqrt(n) of their MAD, where they are distributed normally.
        strays = 1.86 / math.sqrt(self._steps) * statistics.median(window.mad for window in windows)
        usual = Usual(among.middle, max(among.spread, strays))
        step = max(window.busy + window.waiting for window in windows)
        found = []
        for rank, (window, verdict) in enumerate(zip(windows, self._verdicts, strict=True)):
            matters = window.busy - usual.middle > MATTERS * step
            slow = matters and usual.is_above(window.busy, WELL if verdict.slow else SLOW)
            if verdict.changes(slow, step * self._steps):
                found.append(Slowness(rank, slow, self._sentence(rank, windows, usual)))
        return found

    def _sentence(self, rank: int, windows: Sequence[Window], usual: Usual) -> str:
        busy, waiting = windows[rank].busy, windows[rank].waiting
        if not self._verdicts[rank].slow:
            return (
                f"{self._names[rank]} has recovered: busy for {_ms(busy)} per step, the median is {_ms(usual.middle)}"
            )
        others = statistics.median(window.waiting for i, window in enumerate(windows) if i != rank)
        return (
            f"{self._names[rank]} is slow: busy for {_ms(busy)} per step, {busy / usual.middle:.2g} times the median "
            f"({_ms(usual.middle)}, MAD {_ms(usual.spread)}); it waits for {_ms(waiting)}, the others for "
            f"{_ms(others)}"
        )


class SlowLinks:
    """Compares what communication takes with what it took before."""

    def __init__(self, steps: int) -> None:
        self._steps = steps
        self._before: deque[float] = deque(maxlen=MEMORY)
        self._verdict = Verdict()

    def compare(self, windows: Sequence[Window]) -> Slowness | None:
        """What has changed, if anything. Who comes last waits for data alone: that is how long they take."""
        taken = min(window.waiting for window in windows)
        step = max(window.busy + window.waiting for window in windows)
        if len(self._before) < LEAST_MEMORY:
            self._before.append(taken)
            return None
        usual = usual_seconds(self._before)
        matters = taken - usual.middle > MATTERS * step
        slow = matters and usual.is_above(taken, WELL_LINKS if self._verdict.slow else SLOW_LINKS)
        if not slow:  # else slow links would become the usual ones
            self._before.append(taken)
        if not self._verdict.changes(slow, step * self._steps):
            return None
        evidence = f"{_ms(taken)} per step, the median before was {_ms(usual.middle)} (MAD {_ms(usual.spread)})"
        return Slowness(None, slow, f"communication {'has become slow' if slow else 'has recovered'}: {evidence}")


def _ms(seconds: float) -> str:
    return f"{seconds:.3g} s" if seconds >= 1 else f"{seconds * 1e3:.3g} ms"


__all__ = ["SlowLinks", "SlowRanks", "Slowness", "Window"]

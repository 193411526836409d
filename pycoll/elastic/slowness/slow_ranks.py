"""Detects stragglers by comparing the ranks' busy time per step, and slow communication by comparing it with its past.

In synchronous training all ranks' steps take equally long. A straggler is busy for most of a step, and waits least.
Nothing here communicates: ranks with the same input reach the same result.
"""

import math
import statistics
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from .outliers import Usual, usual_seconds

SLOW, RECOVERED = 1.25, 1.1  # times the median: a rank is slow above the first, and has recovered below the second
SLOW_LINKS, RECOVERED_LINKS = 1.5, 1.2  # the same thresholds for the time of communication
MIN_EXCESS = 0.05  # fraction of a step: a smaller delay is not reported
# A change is reported only after it has lasted this long, so that another program's short burst is ignored.
WINDOWS, SECONDS = 2, 1.0
HISTORY, MIN_HISTORY = 50, 5  # earlier windows that the time of communication is compared with


class Window(NamedTuple):
    """One rank's seconds per step over a window of steps.

    busy: the median time that the rank worked without waiting.
    mad: the median absolute deviation of that time.
    waiting: the mean time that it waited for other ranks and for data in transit.
    """

    busy: float
    mad: float
    waiting: float


class Slowness(NamedTuple):
    """A slowdown or a recovery, as passed to the callback of a SlownessWatch.

    rank: the rank concerned, or None for links.
    slow: False for a recovery.
    evidence: a sentence with the measured figures.
    """

    rank: int | None
    slow: bool
    evidence: str


class Verdict:
    """A slow-or-not flag with hysteresis.

    It flips only after the opposite result was seen in several consecutive windows, and for a minimum time.
    """

    def __init__(self) -> None:
        self.slow = False
        self._contrary_windows, self._contrary_seconds = 0, 0.0

    def changes(self, slow: bool, seconds: float) -> bool:
        """Adds the result of a window that lasted `seconds`, and returns whether the verdict has flipped."""
        if slow == self.slow:
            self._contrary_windows, self._contrary_seconds = 0, 0.0
            return False
        self._contrary_windows, self._contrary_seconds = self._contrary_windows + 1, self._contrary_seconds + seconds
        if self._contrary_windows < WINDOWS or self._contrary_seconds < SECONDS:
            return False
        self.slow, self._contrary_windows, self._contrary_seconds = slow, 0, 0.0
        return True


class SlowRanks:
    """Detects stragglers by comparing the ranks' busy times after each window of training steps.

    names: the ranks' names, for messages.
    steps: the number of steps in a window.
    """

    def __init__(self, names: Sequence[str], steps: int) -> None:
        self._names, self._steps_per_window = names, steps
        self._verdicts = [Verdict() for _ in names]

    def compare(self, windows: Sequence[Window]) -> list[Slowness]:
        """Returns the ranks that have become slow or have recovered. windows: one for each rank, in order."""
        across_ranks = usual_seconds([window.busy for window in windows])
        # The standard error of the median of n normally distributed steps is 1.86/sqrt(n) times their MAD.
        standard_error = 1.86 / math.sqrt(self._steps_per_window) * statistics.median(window.mad for window in windows)
        usual = Usual(across_ranks.middle, max(across_ranks.spread, standard_error))
        step = max(window.busy + window.waiting for window in windows)
        found = []
        for rank, (window, verdict) in enumerate(zip(windows, self._verdicts, strict=True)):
            matters = window.busy - usual.middle > MIN_EXCESS * step
            slow = matters and usual.is_above(window.busy, RECOVERED if verdict.slow else SLOW)
            if verdict.changes(slow, step * self._steps_per_window):
                found.append(Slowness(rank, slow, self._describe_change(rank, windows, usual)))
        return found

    def _describe_change(self, rank: int, windows: Sequence[Window], usual: Usual) -> str:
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
    """Detects slow communication by comparing its time in each window of `steps` steps with earlier windows."""

    def __init__(self, steps: int) -> None:
        self._steps_per_window = steps
        self._history: deque[float] = deque(maxlen=HISTORY)
        self._verdict = Verdict()

    def compare(self, windows: Sequence[Window]) -> Slowness | None:
        """Returns a slowdown or a recovery of communication, or None. The last rank to arrive waits only for data, so
        the shortest wait is the time of communication."""
        taken = min(window.waiting for window in windows)
        step = max(window.busy + window.waiting for window in windows)
        if len(self._history) < MIN_HISTORY:
            self._history.append(taken)
            return None
        usual = usual_seconds(self._history)
        matters = taken - usual.middle > MIN_EXCESS * step
        slow = matters and usual.is_above(taken, RECOVERED_LINKS if self._verdict.slow else SLOW_LINKS)
        if not slow:  # Otherwise slow links would become the baseline.
            self._history.append(taken)
        if not self._verdict.changes(slow, step * self._steps_per_window):
            return None
        evidence = f"{_ms(taken)} per step, the median before was {_ms(usual.middle)} (MAD {_ms(usual.spread)})"
        return Slowness(None, slow, f"communication {'has become slow' if slow else 'has recovered'}: {evidence}")


def _ms(seconds: float) -> str:
    return f"{seconds:.3g} s" if seconds >= 1 else f"{seconds * 1e3:.3g} ms"


__all__ = ["SlowLinks", "SlowRanks", "Slowness", "Window"]

"""Holds figures to their targets. Tests assert no speed, since a busy machine would fail them; benchmarks do."""

import math
import sys
from typing import NoReturn


class Targets:
    """Prints each figure beside its target."""

    def __init__(self) -> None:
        self._missed = False

    def check(self, what: str, value: float, least: float = -math.inf, most: float = math.inf) -> None:
        ends = [f"{word} {end:g}" for word, end in (("at least", least), ("at most", most)) if math.isfinite(end)]
        self.want(f"{what}: {value:.3g}, wanted {' and '.join(ends)}", least <= value <= most)

    def want(self, what: str, met: bool) -> None:
        self._missed |= not met
        print(f"{'met   ' if met else 'MISSED'} {what}", flush=True)

    def exit(self) -> NoReturn:
        """With 1 if one was missed."""
        sys.exit(self._missed)

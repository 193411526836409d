"""`pycoll run --elastic MIN:MAX`: how many ranks have to be left, and how lost ones are started again."""

import argparse
import subprocess
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path

from ...runtime.environment.rank_state import join_addresses

SOON = 10.0  # seconds: a rank that fails before has not really begun
PAUSE = 1.0  # seconds before the next start after such a failure; twice as many after each
TRIES = 5  # failures in a row, after which no more are started


@dataclass
class Elastic:
    """least: ranks that have to be left; 0: none may be lost. most: that run at the same time; 0: no lost one is
    started again. start: a new process, given its number, and addresses where it may ask to join.
    """

    least: int = 0
    most: int = 0
    start: Callable[[int, str], subprocess.Popen] | None = None
    started: dict[int, float] = field(default_factory=dict)  # number -> when
    failures: int = 0  # in a row, soon after the start
    next: float = 0.0  # when another one may be started

    @staticmethod
    def parse(text: str) -> Elastic:
        """ "2" or "2:8"."""
        least, _, most = text.partition(":")
        if not least.isdigit() or int(least) < 1 or (most and not most.isdigit()) or (most and int(most) < int(least)):
            raise argparse.ArgumentTypeError(f"{text!r}: wanted MIN or MIN:MAX, as 2 or 2:8")
        return Elastic(int(least), int(most or 0))

    def note_end(self, number: int, code: int) -> None:
        """Of a rank that has ended."""
        begun = self.started.get(number)
        if begun is None or not code or time.monotonic() - begun > SOON:
            self.failures = 0
            return
        self.failures += 1
        self.next = time.monotonic() + PAUSE * 2 ** (self.failures - 1)

    @property
    def gives_up(self) -> bool:
        return self.failures >= TRIES

    def replace(
        self, folder: Path, processes: list[subprocess.Popen], ended: Collection[int], excluded: Collection[int]
    ) -> int | None:
        """Starts one more, if ranks are missing and members take in new ones; its place among the processes."""
        missing = len(processes) - len(ended) < self.most and ended
        if not self.start or not missing or self.gives_up or time.monotonic() < self.next:
            return None
        if not (known := join_addresses(folder, {*ended, *excluded})):
            return None
        processes.append(self.start(len(processes), ",".join(known)))
        return len(processes) - 1

"""`pycoll run --elastic MIN:MAX`: the minimum number of ranks, and the restart of lost ones."""

import argparse
import subprocess
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path

from ...runtime.environment.rank_state import join_addresses

STARTUP_SECONDS = 10.0  # A rank that fails within this time counts as a failed start.
PAUSE = 1.0  # seconds before the next start after such a failure; doubles with each one
TRIES = 5  # failures in a row, after which no more are started


@dataclass
class Elastic:
    """The limits of an elastic job, and the state of its restarts.

    least: the number of ranks that must remain, or 0 if none may be lost.
    most: the number of ranks that may run at once, or 0 if none is restarted.
    start: starts a replacement rank, given its index among the processes and the comma-separated addresses at which it
        may ask to join.
    """

    least: int = 0
    most: int = 0
    start: Callable[[int, str], subprocess.Popen] | None = None
    started: dict[int, float] = field(default_factory=dict)  # process number -> start time
    failures: int = 0  # in a row, soon after the start
    next: float = 0.0  # the earliest time of the next start

    @staticmethod
    def parse(text: str) -> Elastic:
        """Parses MIN or MIN:MAX, such as "2" or "2:8"."""
        least, _, most = text.partition(":")
        if not least.isdigit() or int(least) < 1 or (most and not most.isdigit()) or (most and int(most) < int(least)):
            raise argparse.ArgumentTypeError(f"{text!r}: wanted MIN or MIN:MAX, as 2 or 2:8")
        return Elastic(int(least), int(most or 0))

    def note_end(self, number: int, code: int) -> None:
        """Records a rank's exit, and backs off the next restart if the rank failed soon after its start."""
        begun = self.started.get(number)
        if begun is None or not code or time.monotonic() - begun > STARTUP_SECONDS:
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
        """Starts a replacement for a lost rank, and returns its index in `processes`, or None if none was started.

        No rank is started during the back-off after failed starts, or while no running rank has published a join
        address.
        """
        missing = len(processes) - len(ended) < self.most and ended
        if not self.start or not missing or self.gives_up or time.monotonic() < self.next:
            return None
        if not (known := join_addresses(folder, {*ended, *excluded})):
            return None
        processes.append(self.start(len(processes), ",".join(known)))
        return len(processes) - 1

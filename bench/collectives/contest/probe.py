"""How far apart the two cores are, asked between blocks: on virtual machines it changes while one measures."""

import select
import subprocess
from collections.abc import Sequence

from .environments import native

NEAR_NS = 120.0  # Cores are near below this latency, and otherwise far.
MOVED = 2.0  # A latency that changes by this factor shows that a virtual core has moved.
LABELS = ("near", "far", "unknown")  # that are reported; "mixed" is not
SECONDS = 20.0  # for an answer


def label_of(before: float | None, after: float | None) -> str:
    """What a block counts as, by the nanoseconds one way before and after it."""
    if before is None or after is None:
        return "unknown"
    least, most = sorted((before, after))
    if most > MOVED * least:
        return "mixed"
    return "near" if least < NEAR_NS else "far"


class Probe:
    """A process that sleeps between questions."""

    def __init__(self, cores: Sequence[int]) -> None:
        self._process = None
        if len(cores) > 1:
            command = [str(native("ping_pong")), str(cores[0]), str(cores[1])]
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
            )

    def ask(self) -> float | None:
        """Nanoseconds from one core to the other; None with one core, or if the probe does not answer."""
        if self._process is None:
            return None
        assert self._process.stdin and self._process.stdout
        try:
            self._process.stdin.write("?\n")
            ready, _, _ = select.select([self._process.stdout], [], [], SECONDS)
            return float(self._process.stdout.readline()) if ready else self.close()
        except OSError, ValueError:
            return self.close()

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.communicate()
            self._process = None

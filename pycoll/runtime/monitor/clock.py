"""The clock of events, and how those of two hosts are aligned.

An answer that was read off the other clock between `sent` and `back` bounds the offset from both sides, whatever the
two ways take (Cristian's method). Of many exchanges the tightest bounds are kept: those of the quickest ways.
"""

import socket
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

DRIFT = 200e-6  # the most that two clocks are taken to differ by in their rates
_EXCHANGES, _FEWEST, _BURST = 100, 3, 100_000_000  # no more than the fewest after so many nanoseconds


def now() -> int:
    """Nanoseconds of CLOCK_MONOTONIC_RAW."""
    return time.clock_gettime_ns(time.CLOCK_MONOTONIC_RAW)


def identity() -> str:
    """Equal for processes that read the same clock: one kernel, one time namespace."""
    space = Path("/proc/self/ns/time")
    try:
        return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()} {space.exists() and space.readlink()}"
    except OSError:
        return socket.gethostname()


class Sample(NamedTuple):
    """When this clock said `at`, the other one said at + offset ± uncertainty. Nanoseconds."""

    at: int
    offset: int
    uncertainty: int


def answer(connection: socket.socket) -> bool:
    """The other side of one exchange; false at the connection's end."""
    return bool(connection.recv(1) and connection.send(now().to_bytes(8, "little")))


def measure(connection: socket.socket) -> Sample:
    """Raises OSError, also at the connection's timeout."""
    rounds: list[tuple[int, int, int]] = []
    begin = now()
    while len(rounds) < _FEWEST or (len(rounds) < _EXCHANGES and now() - begin < _BURST):
        sent = now()
        connection.send(b"?")
        theirs = connection.recv(8)
        back = now()
        if len(theirs) < 8:
            raise ConnectionResetError("the peer closed the connection")
        rounds.append((sent, int.from_bytes(theirs, "little"), back))
    at = min(rounds, key=lambda each: each[2] - each[0])[0]
    least = max(read - back - int(DRIFT * abs(back - at)) for _, read, back in rounds)
    most = min(read - sent + int(DRIFT * abs(sent - at)) for sent, read, _ in rounds)
    return Sample(at, (least + most) // 2, abs(most - least) // 2 + 1)


class Alignment(NamedTuple):
    """Offsets at some moments, with straight lines between them. uncertainty: the largest; None if it is not known."""

    moments: Sequence[float]
    offsets: Sequence[float]
    uncertainty: float | None

    def __call__(self, moments: np.ndarray) -> np.ndarray:
        """As the other clock has them."""
        return moments + np.interp(moments, self.moments, self.offsets).astype(np.int64)


def align(samples: Sequence[Sample], begin: int, end: int) -> Alignment:
    """For the time from `begin` to `end`, by those samples that make it the most certain. The drift is taken to be even
    between two of them."""
    best = min(sample.uncertainty for sample in samples)
    choices = [[each for each in sorted(samples) if each.uncertainty <= best * worse] for worse in (1.5, 3, 10, np.inf)]
    lines = [[*_beyond(chosen[::-1], begin, -1), *chosen, *_beyond(chosen, end, 1)] for chosen in choices]
    moments, offsets, uncertainties = zip(*min(lines, key=lambda line: max(s.uncertainty for s in line)), strict=True)
    return Alignment(moments, offsets, max(uncertainties))


def _beyond(samples: Sequence[Sample], at: int, direction: int) -> list[Sample]:
    """What follows for a moment that lies further in that direction than the last sample."""
    far, near = samples[0], samples[-1]
    if (at - near.at) * direction <= 0:
        return []
    drift, doubt = 0.0, DRIFT
    if far.uncertainty + near.uncertainty < DRIFT * abs(near.at - far.at):
        drift = (near.offset - far.offset) / (near.at - far.at)
        doubt = (far.uncertainty + near.uncertainty) / abs(near.at - far.at)
    return [Sample(at, near.offset + int(drift * (at - near.at)), near.uncertainty + int(doubt * abs(at - near.at)))]

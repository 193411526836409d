"""The clock that timestamps events, and the measurement of the offset between two hosts' clocks.

The remote clock is read between sending a request and receiving the reply, which bounds its offset from both sides,
however long each direction takes (Cristian's method). The tightest bounds of many exchanges are kept, which come from
the fastest messages.
"""

import socket
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

DRIFT = 200e-6  # the largest relative difference that is assumed between two clocks' rates
# A measurement stops after this time, once it has the minimum of exchanges.
_MAX_EXCHANGES, _MIN_EXCHANGES, _MAX_NANOSECONDS = 100, 3, 100_000_000


def now() -> int:
    """Returns CLOCK_MONOTONIC_RAW in nanoseconds."""
    return time.clock_gettime_ns(time.CLOCK_MONOTONIC_RAW)


def identity() -> str:
    """Returns a string that is equal for processes that read the same clock: one kernel, and one time namespace."""
    space = Path("/proc/self/ns/time")
    try:
        return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()} {space.exists() and space.readlink()}"
    except OSError:
        return socket.gethostname()


class Sample(NamedTuple):
    """One measurement of another clock's offset, in nanoseconds.

    When the local clock read `at`, the other one read at + offset ± uncertainty.
    """

    at: int
    offset: int
    uncertainty: int


def answer(connection: socket.socket) -> bool:
    """Answers one request for the time. Returns False once the connection has ended."""
    return bool(connection.recv(1) and connection.send(now().to_bytes(8, "little")))


def measure(connection: socket.socket) -> Sample:
    """Measures the offset of the peer's clock. Raises OSError if the connection fails or times out."""
    rounds: list[tuple[int, int, int]] = []
    begin = now()
    while len(rounds) < _MIN_EXCHANGES or (len(rounds) < _MAX_EXCHANGES and now() - begin < _MAX_NANOSECONDS):
        sent = now()
        connection.send(b"?")
        reply = connection.recv(8)
        back = now()
        if len(reply) < 8:
            raise ConnectionResetError("the peer closed the connection")
        rounds.append((sent, int.from_bytes(reply, "little"), back))
    at = min(rounds, key=lambda each: each[2] - each[0])[0]
    least = max(read - back - int(DRIFT * abs(back - at)) for _, read, back in rounds)
    most = min(read - sent + int(DRIFT * abs(sent - at)) for sent, read, _ in rounds)
    return Sample(at, (least + most) // 2, abs(most - least) // 2 + 1)


class Alignment(NamedTuple):
    """A piecewise linear map from local times to the times of another clock, in nanoseconds.

    moments: the local times at which the offset is known.
    offsets: the other clock minus the local clock, at each of those times.
    uncertainty: the largest uncertainty of an offset; None if it is not known.
    """

    moments: Sequence[float]
    offsets: Sequence[float]
    uncertainty: float | None

    def __call__(self, moments: np.ndarray) -> np.ndarray:
        """Converts times of this clock to the other clock."""
        return moments + np.interp(moments, self.moments, self.offsets).astype(np.int64)


def align(samples: Sequence[Sample], begin: int, end: int) -> Alignment:
    """Returns an Alignment that maps local times from `begin` to `end` to the other clock.

    It uses the samples that give the least uncertainty, and assumes constant drift between two samples.
    """
    best = min(sample.uncertainty for sample in samples)
    choices = [[each for each in sorted(samples) if each.uncertainty <= best * worse] for worse in (1.5, 3, 10, np.inf)]
    lines = [[*_extrapolate(chosen[::-1], begin, -1), *chosen, *_extrapolate(chosen, end, 1)] for chosen in choices]
    moments, offsets, uncertainties = zip(*min(lines, key=lambda line: max(s.uncertainty for s in line)), strict=True)
    return Alignment(moments, offsets, max(uncertainties))


def _extrapolate(samples: Sequence[Sample], at: int, direction: int) -> list[Sample]:
    """Returns a list with one sample extrapolated to the time `at`, or [] if `at` is not beyond the last sample.

    direction: 1 if `samples` ascend in time, -1 if they descend.
    """
    far, near = samples[0], samples[-1]
    if (at - near.at) * direction <= 0:
        return []
    drift, drift_error = 0.0, DRIFT
    if far.uncertainty + near.uncertainty < DRIFT * abs(near.at - far.at):
        drift = (near.offset - far.offset) / (near.at - far.at)
        drift_error = (far.uncertainty + near.uncertainty) / abs(near.at - far.at)
    return [
        Sample(at, near.offset + int(drift * (at - near.at)), near.uncertainty + int(drift_error * abs(at - near.at)))
    ]

"""The harness of collectives. Libraries take turns on the same buffers, and every result is checked.

A block is one library's turn of several calls. A Timer times each call of a block on new data, as a program makes
them. Blocks times them back to back, which drains the token bucket of an emulated link.
"""

import statistics
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from .buffers import OFFSETS, Buffer, Piece, Values, allocate, bits_type, operands
from .libraries import Call, Library, Unsupported
from .turns import rotated

MIXED = ("broadcast", "allgather", "allreduce", "alltoall", "sendrecv", "reduce_scatter")  # back to back, in this order
PAIRS = 3  # of buffers, which successive calls use in turn
LEAST_ROUNDS, MOST_ROUNDS = 3, 11
MOST_CALLS = 60  # of a block
LONG = 1e-3  # Seconds of a step from which on cold code does not show, so that a block needs no call ahead of it.


class Cell(NamedTuple):
    """nbytes: of the larger of a rank's two arrays, which is rounded to the same number of elements for each rank."""

    arrays: str
    nbytes: int
    call: str


class Step(NamedTuple):
    """What is written, what is timed, and what is read."""

    inputs: list[np.ndarray]
    call: Call
    outputs: list[Piece]


@dataclass
class Series:
    """One library's blocks. call_seconds: of a call in each. step_seconds: with writing, the barrier and reading."""

    library: Library
    steps: list[Step]
    call_seconds: list[float] = field(default_factory=list)
    step_seconds: list[float] = field(default_factory=list)
    calls: int = 0
    wrong: bool = False


class Timer:
    """One rank's part. largest: replaces an array by its maximum over the ranks, so that all decide the same."""

    def __init__(
        self, libraries: Mapping[str, Library], largest: Callable[[np.ndarray], Any], values: type[Values] = Values
    ) -> None:
        first = next(iter(libraries.values()))
        self._libraries, self._rank, self._ranks, self._largest = libraries, first.rank, first.ranks, largest
        self._make_values = values
        self._turn = 0
        self._pairs: dict[int, list[Buffer]] = {}
        self._pairs_of: tuple[str, int] | None = None

    def measure(self, cell: Cell, seconds: float) -> dict[str, dict[str, Any]]:
        """What each library took, or why it cannot. Each gets about `seconds`, or more for the least rounds."""
        if self._pairs_of != (cell.arrays, cell.nbytes):
            self._pairs, self._pairs_of = {}, (cell.arrays, cell.nbytes)
            self._values = self._make_values(cell.arrays, self._ranks)
        results: dict[str, dict[str, Any]] = {}
        series = {}
        for name, library in self._libraries.items():
            try:
                series[name] = Series(library, [self._step(library, cell, first) for first in range(PAIRS)])
            except Unsupported as reason:
                results[name] = {"cannot": str(reason)}
        self._take_turns(list(series.values()), seconds)
        for name, each in series.items():
            us = [1e6 * taken for taken in each.call_seconds]
            results[name] = {"us": statistics.median(us), "least_us": min(us), "most_us": max(us)}
            results[name] |= {"blocks": len(us), "calls": each.calls, "wrong": each.wrong}
        return results

    def _take_turns(self, series: list[Series], seconds: float) -> None:
        for each in series:  # The first call makes connections and touches pages, and tells how long a step is.
            self._block(each, 0, untimed=1, timed=0)
        for number in range(MOST_ROUNDS):
            for each in rotated(series, number):
                step = statistics.median(each.step_seconds[1:] or each.step_seconds)
                calls = min(max(int(seconds / MOST_ROUNDS / step), 1), MOST_CALLS)
                self._block(each, number, untimed=int(step < LONG), timed=calls)
            one_each = sum(statistics.median(each.step_seconds) for each in series)
            if number + 1 >= LEAST_ROUNDS and (number + 2) * one_each > seconds * len(series):
                break

    def _block(self, series: Series, first: int, *, untimed: int, timed: int) -> None:
        """A block's time is the mean of its calls on the rank where that is largest."""
        clock, values, barrier = time.perf_counter, self._values, series.library.barrier
        spent, wrong, began = 0.0, False, clock()
        for number in range(-untimed, timed):
            inputs, call, outputs = series.steps[(first + number) % PAIRS]
            self._turn += 1
            for bits in inputs:
                values.write(bits, self._rank, self._turn)
            barrier()  # Each library's own, so that none finds its code cold.
            start = clock()
            call()
            end = clock()
            if number >= 0:
                spent += end - start
            for piece in outputs:
                wrong |= not values.are_in(piece, self._turn)
        agreed = np.array([spent, clock() - began, wrong])
        self._largest(agreed)
        spent, lasted, anywhere_wrong = agreed.tolist()
        series.step_seconds.append(lasted / (untimed + timed))
        series.wrong |= bool(anywhere_wrong)
        if timed:
            series.call_seconds.append(spent / timed)
            series.calls += timed

    def _step(self, library: Library, cell: Cell, first_pair: int) -> Step:
        inputs, calls, outputs = [], [], []
        for number, name in enumerate(MIXED if cell.call == "mixed" else (cell.call,)):
            pair = self._pair(cell, (first_pair + number) % len(OFFSETS))
            x, out, pieces = operands(name, pair[0], pair[1], self._rank, self._ranks)
            inputs.append(x.bits)
            calls.append(library.bind(name, x.array, out.array))
            outputs += pieces

        def all_calls() -> None:
            for call in calls:
                call()

        return Step(inputs, calls[0] if len(calls) == 1 else all_calls, outputs)

    def _pair(self, cell: Cell, number: int) -> list[Buffer]:
        if number not in self._pairs:
            count = max(cell.nbytes // bits_type(cell.arrays).itemsize // self._ranks, 1) * self._ranks
            self._pairs[number] = [allocate(cell.arrays, count, offset) for offset in OFFSETS[number]]
        return self._pairs[number]


class Checked:
    """A library's call with root 0, on two whole buffers of float32. It is for loops that do their own timing."""

    def __init__(self, library: Library, name: str, x: Buffer, out: Buffer, values: Values | None = None) -> None:
        self._library, self._values = library, values or Values("numpy-float32", library.ranks)
        self._turn = 0
        self.x, self.out, self._pieces = operands(name, x, out, library.rank, library.ranks)
        self.call = library.bind(name, self.x.array, self.out.array)

    def write(self) -> None:
        """Gives the next call a new input."""
        self._turn += 1
        self._values.write(self.x.bits, self._library.rank, self._turn)

    def is_right(self) -> bool:
        """Whether one call since write() has left the right result."""
        return all(self._values.are_in(piece, self._turn) for piece in self._pieces)

    def check(self) -> bool:
        """Whether a call is right. It leaves zeros as the input, which stay finite however often they are summed."""
        self.write()
        self.call()
        is_right = self.is_right()
        self.x.bits.fill(0)
        return is_right


class Blocks:
    """Each block lasts about `seconds`. All ranks of `comm` get the same times, and so make the same calls."""

    def __init__(self, comm: Any, calls: Mapping[str, Call], seconds: float) -> None:
        self._comm, self._calls, self._seconds = comm, calls, seconds
        self.least = {name: self._time(call, 1) for name, call in calls.items()}
        self.samples: dict[str, list[float]] = {name: [] for name in calls}

    def run(self, names: Iterable[str]) -> float:
        """Times a block for each of these names, and returns the seconds of all."""
        spent = 0.0
        for name in names:
            count = max(1, round(self._seconds / self.least[name]))
            self.samples[name].append(taken := self._time(self._calls[name], count))
            self.least[name], spent = min(self.least[name], taken), spent + count * taken
        return spent

    def microseconds(self) -> dict[str, float]:
        """Each one's median."""
        return {name: 1e6 * statistics.median(times) for name, times in self.samples.items()}

    def _time(self, call: Call, count: int) -> float:
        """Seconds a call, from the last rank's start to the last rank's end. Emulated hosts share a clock."""
        self._comm.barrier()
        begin = time.monotonic()
        for _ in range(count):
            call()
        begin, end = self._comm.allreduce(np.array([begin, time.monotonic()]), "max").tolist()
        return (end - begin) / count

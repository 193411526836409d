"""Defines one measurement: the call, its input and its expected result, which is computed without communication."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import numpy as np

CHECK_CHUNK = 1 << 19  # elements compared at a time
DTYPES: tuple[str, ...] = ("float16", "bfloat16", "float32", "float64", "int8", "int16", "int32", "int64")
DTYPES += ("uint8", "uint16", "uint32", "uint64")
OPS = ("sum", "avg", "min", "max", "prod", "and", "or", "xor")
# The floating types, and the largest relative error of rounding to each.
UNIT = {"float16": 2.0**-11, "bfloat16": 2.0**-8, "float32": 2.0**-24, "float64": 2.0**-53}
IN_PLACE, OUT_OF_PLACE = "in-place", "out-of-place"


@dataclass(frozen=True)
class Piece:
    """A contiguous part of a rank's expected result: `count` elements from index `begin`.

    They equal the elements from index `source` of rank `of`'s input, or of the reduction of all inputs if `of` is None.
    """

    count: int
    begin: int = 0
    source: int = 0
    of: int | None = None


@dataclass
class Case:
    """One size of one collective on this rank. The functions of a Collective take it as their argument."""

    comm: Any
    mpi: Any  # the mpi4py communicator, or None
    count: int  # elements of the larger array
    dtype: str
    op: str
    options: dict[str, Any] = field(default_factory=dict)  # algo= and codec=, if they were asked for
    root: int = 0
    placement: str | None = None  # None is the collective's usual one
    window: int = 1  # messages in flight

    @property
    def is_root(self) -> bool:
        return self.rank == self.root

    @property
    def rank(self) -> int:
        return self.comm.rank

    @property
    def size(self) -> int:
        return self.comm.size

    @property
    def share(self) -> int:
        """The number of elements per rank, for collectives whose `count` is the total over all ranks."""
        return self.count // self.size

    @property
    def next(self) -> int:
        return (self.rank + 1) % self.size

    @property
    def prev(self) -> int:
        return (self.rank - 1) % self.size

    def mpi_buffer(self, array: Any, whole: Any) -> Any:
        """Returns the buffer to pass to mpi4py for `array`: MPI.IN_PLACE in an in-place case, and otherwise the array.

        whole: the call's other array, which contains `array` in an in-place case. If `whole` is None, as on a rank that
            is not the root, `array` is always returned.
        """
        from mpi4py import MPI

        return MPI.IN_PLACE if self.placement == IN_PLACE and whole is not None else array

    @property
    def mpi_op(self) -> Any:
        from mpi4py import MPI

        names = {"sum": "SUM", "min": "MIN", "max": "MAX", "prod": "PROD", "and": "BAND", "or": "BOR", "xor": "BXOR"}
        return getattr(MPI, names[self.op])


@dataclass(frozen=True)
class Collective:
    """The description of a collective that the harness needs in order to run and check it.

    counts: given a case, returns the lengths of this rank's input array and of its separate output array. None means
        that there is no such array, and 0 that it is empty.
    pycoll, mpi: given a case and the two arrays, return a function without arguments that runs the collective once, in
        place if there is no output array.
    pieces: given a case, returns the parts of this rank's expected result.
    busbw: given the number of ranks, returns the ratio of bus bandwidth to algorithm bandwidth.
    placements: which of in-place and out-of-place the collective supports, the default first. In place, the smaller of
        two arrays is a part of the larger.
    messages: given a case, returns how many messages a call transfers one after the other. Times are per message.
    """

    name: str
    counts: Callable[[Case], tuple[int | None, int | None]]
    pycoll: Callable[[Case, Any, Any], Callable[[], Any]]
    mpi: Callable[[Case, Any, Any], Callable[[], Any]]
    pieces: Callable[[Case], list[Piece]]
    busbw: Callable[[int], float]
    reduces: bool = False
    per_rank: bool = False  # count is that of all ranks together, so a multiple of their number
    has_data: bool = True
    has_root: bool = False
    takes_codec: bool = False
    placements: tuple[str, ...] = (OUT_OF_PLACE, IN_PLACE)
    messages: Callable[[Case], int] = lambda case: 1


# Inputs are a function of rank and index, so every rank can compute the expected result.


def inputs(case: Case, rank: int, begin: int, count: int) -> np.ndarray:
    """Returns `count` elements of a rank's input from index `begin`, in the case's type or as float32 for bfloat16."""
    index = np.arange(begin, begin + count, dtype=np.uint64)
    bits = index * np.uint64(0x9E3779B97F4A7C15) + np.uint64((rank + 1) * 0xD1B54A32D192ED03 % (1 << 64))
    bits ^= bits >> np.uint64(29)
    bits *= np.uint64(0xBF58476D1CE4E5B9)
    if case.dtype not in UNIT:
        low, spread = (1, 3) if case.op == "prod" else (0, 100)
        return (np.uint64(low) + (bits >> np.uint64(40)) % np.uint64(spread)).astype(case.dtype)
    uniform = (bits >> np.uint64(40)).astype(np.float64) * 2.0**-24  # [0, 1), 24 bits
    # Near 1 for products, so that they stay in range; of both signs otherwise, so that sums cancel.
    return _rounded(1 + (uniform - 0.5) / 16 if case.op == "prod" else 2 * uniform - 1, case.dtype)


def expected(case: Case, begin: int, count: int) -> tuple[np.ndarray, np.ndarray | float]:
    """Returns the reduction of all ranks' inputs, and a bound on the rounding error in any order of operations."""
    parts = [inputs(case, rank, begin, count) for rank in range(case.size)]
    if case.dtype not in UNIT:
        combine: dict[str, np.ufunc] = {"sum": np.add, "avg": np.add, "min": np.minimum, "max": np.maximum}
        combine |= {"prod": np.multiply, "and": np.bitwise_and, "or": np.bitwise_or, "xor": np.bitwise_xor}
        total = parts[0].copy()
        for part in parts[1:]:
            combine[case.op](total, part, out=total)  # wraps, as the integers of C do
        # A mean is rounded toward zero.
        return ((total - np.fmod(total, case.size)) // case.size if case.op == "avg" else total), 0.0
    wide = [part.astype(np.float64) for part in parts]
    if case.op in ("min", "max"):
        return (np.minimum if case.op == "min" else np.maximum).reduce(wide), 0.0
    # P - 1 operations in the type that sums (float32 for halves), one more for avg, one rounding of a half at the end.
    unit = UNIT["float64" if case.dtype == "float64" else "float32"]
    gamma = (case.size + 1) * unit / (1 - (case.size + 1) * unit)
    if case.op == "prod":
        exact = np.multiply.reduce(wide)
        bound = gamma * np.abs(exact)
    else:
        divisor = case.size if case.op == "avg" else 1
        exact = np.add.reduce(wide) / divisor
        bound = gamma * np.add.reduce(np.abs(wide)) / divisor
    if case.dtype in ("float16", "bfloat16"):
        tiny = 2.0**-25 if case.dtype == "float16" else 0.0  # subnormal halves
        bound = bound + (np.abs(exact) + bound) * UNIT[case.dtype] + tiny
    if case.dtype == "float64":
        bound = bound * 2  # the oracle rounds as well
    return exact, bound


def fill(case: Case, array: Any) -> None:
    """Fills the array with this rank's input."""
    count = len(array)
    for begin in range(0, count, CHECK_CHUNK):
        end = min(begin + CHECK_CHUNK, count)
        values = inputs(case, case.rank, begin, end - begin)
        if isinstance(array, np.ndarray):
            array[begin:end] = values
        else:
            import torch

            array[begin:end] = torch.from_numpy(np.ascontiguousarray(values))


def on_host(array: Any) -> np.ndarray:
    """Returns a NumPy array or a torch tensor as a NumPy array. bfloat16, which NumPy lacks, becomes float32."""
    if isinstance(array, np.ndarray):
        return array
    return (array.cpu().float() if str(array.dtype) == "torch.bfloat16" else array.cpu()).numpy()


def oracle(case: Case, collective: Collective) -> Iterator[tuple[slice, np.ndarray, np.ndarray | float]]:
    """Yields this rank's expected result in chunks, each with its slice, its values and its rounding bound."""
    for piece in collective.pieces(case):
        for offset in range(0, piece.count, CHECK_CHUNK):
            count = min(CHECK_CHUNK, piece.count - offset)
            where = slice(piece.begin + offset, piece.begin + offset + count)
            if piece.of is None:
                yield where, *expected(case, piece.source + offset, count)
            else:
                yield where, inputs(case, piece.of, piece.source + offset, count), 0.0


def check(case: Case, collective: Collective, result: Any) -> tuple[int, int, float]:
    """Returns this rank's numbers of wrong and of checked elements, and its largest error."""
    wrong, checked, worst = 0, 0, 0.0
    for where, want, bound in oracle(case, collective):
        got = on_host(result[where])
        if case.dtype in UNIT:
            error = np.abs(got.astype(np.float64) - want)
            wrong += int(np.count_nonzero(~(error <= bound)))  # also catches NaN
            worst = max(worst, float(error.max(initial=0.0)))
        else:
            wrong += int(np.count_nonzero(got != want))
        checked += len(want)
    return wrong, checked, worst


def _rounded(values: np.ndarray, dtype: str) -> np.ndarray:
    if dtype != "bfloat16":
        return values.astype(dtype)
    bits = values.astype(np.float32).view(np.uint32)
    return (bits & np.uint32(0xFFFF0000)).view(np.float32)  # any value of the type will do

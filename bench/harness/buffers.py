"""Arrays at several offsets, what is written into them before a call, and what must be in them after it."""

from typing import Any, NamedTuple

import numpy as np

PAGE = 4096
PERIOD = 8191  # Elements after which the values repeat: a prime, so that a misplaced chunk differs.
# Bytes into a page at which the input and the output of each pair begin. None leaves it to NumPy or torch.
OFFSETS = ((None, None), (0, 64), (1028, 2600), (16, 16), (3072, 512), (36, 4))


class Buffer(NamedTuple):
    """array: what a library is given. bits: the same memory as NumPy's integers, which bfloat16 has too."""

    array: Any
    bits: np.ndarray

    def first(self, count: int) -> Buffer:
        return Buffer(self.array[:count], self.bits[:count])


def bits_type(kind: str) -> np.dtype:
    return np.dtype(np.int16 if kind.endswith("bfloat16") else np.int32)


def allocate(kind: str, count: int, offset: int | None) -> Buffer:
    """From the allocator of the kind's own library, with all pages touched."""
    integer = bits_type(kind)
    length = count if offset is None else count + PAGE // integer.itemsize
    library, _, dtype = kind.partition("-")
    if library == "torch":
        import torch

        array = torch.empty(length, dtype=getattr(torch, dtype))
        bits = array.view(getattr(torch, integer.name)).numpy()
    else:
        array = np.empty(length, dtype)
        bits = array.view(integer)
    bits.fill(0)
    skipped = 0 if offset is None else (offset - bits.ctypes.data) % PAGE // integer.itemsize
    return Buffer(array[skipped : skipped + count], bits[skipped : skipped + count])


class Piece(NamedTuple):
    """A part of an output. It holds the input of rank `source`, or the sum of all for None, from element `begin` on."""

    bits: np.ndarray
    source: int | None
    begin: int = 0


class Values:
    """Small whole numbers, whose sums are exact in any order, also in bfloat16.

    They differ by rank and position, and are shifted by `turn`, so that the result of an earlier call is a wrong one.
    """

    period = PERIOD

    def __init__(self, kind: str, ranks: int) -> None:
        drawn = self._draw(np.random.default_rng(0), kind, ranks)
        rows: dict[int | None, np.ndarray] = {None: drawn.sum(axis=0), **dict(enumerate(drawn))}
        integer = bits_type(kind)
        dropped = 32 - 8 * integer.itemsize  # A bfloat16 is the upper half of a float32.
        self._tables = {
            source: (np.tile(row, 2).astype(np.float32).view(np.int32) >> dropped).astype(integer)
            for source, row in rows.items()
        }
        self._bytes = {source: table.tobytes() for source, table in self._tables.items()}

    def _draw(self, random: np.random.Generator, kind: str, ranks: int) -> np.ndarray:
        return random.integers(1, max(256 // ranks, 2), (ranks, self.period))

    def write(self, bits: np.ndarray, rank: int, turn: int) -> None:
        """By arithmetic, as a program does: a copy of a long array may bypass the caches."""
        period = self._tables[rank][turn % self.period :][: self.period]
        whole = bits.size - bits.size % self.period
        if whole:
            np.bitwise_or(period, period, out=bits[:whole].reshape(-1, self.period))
        rest = period[: bits.size - whole]
        np.bitwise_or(rest, rest, out=bits[whole:])

    def are_in(self, piece: Piece, turn: int) -> bool:
        """Reads every element. startswith() compares in place, where == would allocate an array of answers."""
        bits, table = piece.bits, self._bytes[piece.source]
        start = (piece.begin + turn) % self.period * bits.itemsize
        return all(table.startswith(bits[at : at + self.period].data, start) for at in range(0, bits.size, self.period))


class Gradients(Values):
    """Values with random mantissas and the exponents of Gaussian numbers, whose sums are still exact in any order.

    All ranks scale an element by the same power of two, and leave only the bits free that the sum's carries need.
    """

    period = 262_147  # This prime exceeds the elements of 1 MiB of float32.

    def _draw(self, random: np.random.Generator, kind: str, ranks: int) -> np.ndarray:
        most = 2 ** (8 if kind.endswith("bfloat16") else 24) // ranks
        exponents = np.frexp(random.standard_normal(self.period))[1] - most.bit_length()
        return np.ldexp(random.integers(-most, most, (ranks, self.period)), exponents)


def operands(call: str, x: Buffer, out: Buffer, rank: int, ranks: int) -> tuple[Buffer, Buffer, list[Piece]]:
    """The input and the output of a call with root 0, cut from two whole buffers, and what it must leave there."""
    share = x.bits.size // ranks
    if call in ("allgather", "gather"):
        x = x.first(share)
    if call in ("reduce_scatter", "scatter"):
        out = out.first(share)
    chunks = np.array_split(out.bits, ranks)
    gathered = [Piece(chunk, source) for source, chunk in enumerate(chunks)]
    pieces = {
        "allreduce": [Piece(x.bits, None)],
        "reduce": [Piece(x.bits, None)] if rank == 0 else [],
        "reduce_scatter": [Piece(out.bits, None, rank * share)],
        "allgather": gathered,
        "gather": gathered if rank == 0 else [],
        "scatter": [Piece(out.bits, 0, rank * share)],
        "alltoall": [Piece(chunk, source, rank * share) for source, chunk in enumerate(chunks)],
        "broadcast": [Piece(x.bits, 0)],
        "sendrecv": [Piece(out.bits, (rank - 1) % ranks)],
        "send_recv": [Piece(out.bits, rank ^ 1)],
        "barrier": [],
    }
    return x, out, pieces[call]

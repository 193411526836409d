"""Numbers as integers modulo 2^32 or 2^64, whose sum is exact in any order."""

import math
import sys
from dataclasses import dataclass

import numpy as np

from ...base.arguments import check_whole
from ...errors import InvalidArgument
from ..ranges import check_bits, check_finite

LEAST_FRACTION = 8  # bits
_LARGEST_SUM = 2.0**1023  # Below it, the step size is still a finite float.
_BLOCK = 1 << 14  # numbers encoded at a time, which fit in a core's cache


@dataclass(frozen=True)
class FixedPoint:
    """The finest fixed-point format in which a sum of `terms` numbers cannot overflow. Its step is 2^-fraction.

    Raises InvalidArgument if fewer than 8 bits remain for the fraction, since small numbers would all round to zero.
    bits: the width of the integers, 32 or 64.
    range: the largest magnitude of a number; finite and above 0.
    """

    bits: int
    range: float
    terms: int

    def __post_init__(self) -> None:
        check_bits("FixedPoint", self.bits)
        largest = check_finite("FixedPoint", "range", self.range, above=0)
        terms = check_whole("FixedPoint", "terms", self.terms, 1, sys.maxsize)
        check_finite("secure aggregation", "range * clients", largest * terms, above=0, below=_LARGEST_SUM)
        if self.fraction < LEAST_FRACTION:
            most = math.ldexp(1.0, self.bits - 2 - LEAST_FRACTION) / self.terms
            larger = ", or bits=64" if self.bits == 32 and self.range <= math.ldexp(most, 32) else ""
            raise InvalidArgument(
                f"secure aggregation: range {self.range:g}, {self.terms} clients and {self.bits} bits make steps of "
                f"{math.ldexp(1.0, -self.fraction):g}, wanted at most {math.ldexp(1.0, -LEAST_FRACTION):g}: a range "
                f"of at most {most:.4g}{larger}"
            )

    @property
    def dtype(self) -> type[np.unsignedinteger]:
        return np.uint32 if self.bits == 32 else np.uint64

    @property
    def fraction(self) -> int:
        # One bit is the sign. float64 has 52 bits after the first, so finer steps would add no precision.
        return min(self.bits - 2 - math.ceil(math.log2(self.range * self.terms)), 52)

    def widened(self) -> FixedPoint:
        """Returns a 64-bit format with up to 2^32 times the range.

        Widening a 32-bit format keeps its step, so sums have the same values in both.
        """
        return FixedPoint(
            64, math.ldexp(self.range, min(32, 64 - self.bits + self.fraction - LEAST_FRACTION)), self.terms
        )

    def encode(self, x: np.ndarray, weight: float = 1, out: np.ndarray | None = None) -> np.ndarray:
        """Returns x * weight in fixed point, as unsigned integers in two's complement, in `out` if given.

        The product is computed in x's dtype, and rounded to the nearest step. Raises InvalidArgument if it exceeds
        `range`.
        """
        factor = x.dtype.type(weight)
        with np.errstate(over="ignore"):
            largest = float(max(abs(x.max(initial=0.0)), abs(x.min(initial=0.0))) * factor)
        if not largest <= self.range:
            raise InvalidArgument(
                f"secure aggregation: a weighted update has magnitude {largest:g}, wanted at most range {self.range:g}"
            )
        out = np.empty(x.size, self.dtype) if out is None else out
        signed = out.view(np.int32 if self.bits == 32 else np.int64)
        steps = np.empty(min(x.size, _BLOCK), x.dtype)
        scale = x.dtype.type(math.ldexp(1.0, self.fraction))  # a power of two: products with it are exact
        for begin in range(0, x.size, _BLOCK):
            part = x[begin : begin + _BLOCK]
            scaled = steps[: part.size]
            np.multiply(part, factor, out=scaled)
            np.multiply(scaled, scale, out=scaled)
            np.rint(scaled, out=scaled)
            signed[begin : begin + _BLOCK] = scaled
        return out

    def decode(self, total: np.ndarray) -> np.ndarray:
        """Converts a sum of encoded numbers to float64[count]."""
        signed: np.ndarray = total.view(np.int32 if self.bits == 32 else np.int64)
        return np.multiply(signed, math.ldexp(1.0, -self.fraction), dtype=np.float64)

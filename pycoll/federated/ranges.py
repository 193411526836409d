"""Range checks for the numbers on which a privacy guarantee rests. Each raises InvalidArgument if it fails."""

import math
import sys
from decimal import Decimal
from typing import Any

import numpy as np

from ..base.arguments import check_number
from ..errors import InvalidArgument


def check_finite(operation: str, what: str, got: Any, **limits: Any) -> float:
    """Checks a number as check_number() does, and refuses infinity.

    An array or a tensor of one element counts as its number.
    """
    if hasattr(got, "item") and math.prod(got.shape) == 1:
        got = got.item()
    if isinstance(got, Decimal) or (isinstance(got, int) and abs(got) > sys.float_info.max):
        got = float(Decimal(got))
    return check_number(operation, what, got, **(limits if "most" in limits else {"below": math.inf, **limits}))


def check_fraction(operation: str, what: str, got: Any) -> float:
    """Checks that a number is above 0 and at most 1, and returns it."""
    return check_finite(operation, what, got, above=0, most=1)


def check_bits(operation: str, bits: Any) -> int:
    """Checks that the integers of a secure sum have 32 or 64 bits, and returns that width."""
    if np.ndim(bits) or bits not in (32, 64):
        raise InvalidArgument(f"{operation}: bits is {bits!r}, wanted 32 or 64")
    return int(bits)


def check_delta(delta: Any) -> float:
    """Checks that delta is at least 0 and below 1, and returns it.

    At delta 0, epsilon is infinite. For a delta of 1 or more, or NaN, the accountant would always give epsilon 0.
    """
    return check_finite("epsilon", "delta", delta, least=0, below=1)

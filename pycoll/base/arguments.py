"""Argument checks. Each returns the checked value, or raises InvalidArgument with a one-sentence message."""

from collections.abc import Iterable
from numbers import Integral, Real
from typing import Any

from ..errors import InvalidArgument

_LONGEST_WAIT = 2e6  # seconds, 23 days: poll(2) takes its milliseconds as a 32-bit number


def check_whole(
    operation: str, what: str, got: Any, least: int, most: int | None = None, *, rank: int | None = None
) -> int:
    """Checks that `got` is an integer from `least` to `most`, both included, and returns it as an int."""
    if isinstance(got, Integral) and not isinstance(got, bool):
        number = int(got)
        if least <= number and (most is None or number <= most):
            return number
    limits = f"of at least {least}" if most is None else f"from {least} to {most}"
    raise _invalid_argument(operation, what, got, f"a whole number {limits}", rank)


def check_number(
    operation: str,
    what: str,
    got: Any,
    *,
    least: float | None = None,
    above: float | None = None,
    most: float | None = None,
    below: float | None = None,
    rank: int | None = None,
) -> float:
    """Checks that `got` is a number within the given limits, and returns it as a float. NaN is always rejected.

    `least` and `most` are inclusive limits; `above` and `below` are exclusive.
    """
    inside = isinstance(got, Real) and not isinstance(got, bool) and got == got
    inside = inside and (least is None or got >= least) and (above is None or got > above)
    if not (inside and (most is None or got <= most) and (below is None or got < below)):
        limits = {"of at least": least, "above": above, "at most": most, "below": below}
        wanted = " and ".join(f"{word} {limit:g}" for word, limit in limits.items() if limit is not None)
        raise _invalid_argument(operation, what, got, f"a number {wanted}".rstrip(), rank)
    return float(got)


def check_name(operation: str, what: str, got: Any, names: Iterable[str], *, rank: int | None = None) -> str:
    """Checks that `got` is one of `names`, and returns it."""
    known = list(names)
    if not isinstance(got, str) or got not in known:
        *others, last = known
        raise _invalid_argument(operation, what, got, f"{', '.join(others)} or {last}" if others else last, rank)
    return got


def check_flag(operation: str, what: str, got: Any, *, rank: int | None = None) -> bool:
    """Checks that `got` is True or False, and not only truthy or falsy, and returns it."""
    if not isinstance(got, bool):
        raise _invalid_argument(operation, what, got, "True or False", rank)
    return got


def wait_limit(seconds: float | None) -> float | None:
    """Converts seconds to a timeout for sockets, locks, queues and futures.

    Returns None (no timeout) for more than about 23 days, including infinity, since poll(2) cannot wait much longer.
    """
    return None if seconds is None or seconds > _LONGEST_WAIT else seconds


def _invalid_argument(operation: str, what: str, got: Any, wanted: str, rank: int | None) -> InvalidArgument:
    where = "" if rank is None else f"on rank {rank} "
    return InvalidArgument(f"{operation}: {where}{what} is {got!r}, wanted {wanted}")

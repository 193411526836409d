"""Calls the user's map and combine functions, and checks the pairs of key and value that they give."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ..errors import Error, InvalidArgument

Pairs = Iterable[tuple[Any, Any]]
_MAX_COMBINED_KEYS = 65536  # With this many keys, combined() passes its pairs on to the collector.


def mapped(map: Callable[[Any], Pairs], records: Iterable[Any], check: Callable[[], None]) -> Iterator[Pairs]:
    """Yields the pairs that `map` gives for each record. Calls `check`, which may raise, before each record."""
    for record in records:
        check()
        try:
            pairs = map(record)
        except StopIteration as error:
            raise Error("mapreduce: map raised StopIteration") from error
        if not hasattr(pairs, "__iter__"):
            raise InvalidArgument(f"mapreduce: map gave {pairs!r} for a record, wanted an iterable of pairs")
        yield pairs


def combined(pairs: Pairs, combine: Callable[[Any, Any], Any]) -> Iterator[tuple[Any, Any]]:
    """Yields the pairs with the values of equal keys folded by `combine`.

    Its table is flushed whenever it is full, so a key may be yielded more than once.
    """
    values: dict[Any, Any] = {}
    for pair in pairs:
        if not isinstance(pair, tuple) or len(pair) != 2:
            raise InvalidArgument(f"mapreduce: map gave {pair!r}, wanted pairs of key and value")
        key, value = pair
        try:
            known = key in values
        except TypeError:
            raise InvalidArgument(
                f"mapreduce: got a key of type {type(key).__name__}, wanted str, bytes, int, float or a tuple of these"
            ) from None
        if known:
            values[key] = combine(values[key], value)
        else:
            if len(values) == _MAX_COMBINED_KEYS:
                yield from values.items()
                values.clear()
            values[key] = value
    yield from values.items()

"""Groups sorted pairs by key, and calls the user's reduce function on each group."""

import collections
import heapq
import itertools
from collections.abc import Callable, Iterable, Iterator
from types import GeneratorType
from typing import Any

from .._records import RecordLog
from ..errors import Error, InvalidArgument

Reducer = Callable[[Any, Iterator[Any]], Any]
FREQUENT = 10  # keys that the statistics name


class _Values:
    """An iterator over a key's values, which counts them and calls `check` before each one."""

    def __init__(self, group: Iterator[tuple[Any, Any]], check: Callable[[], None]) -> None:
        self._group, self._check, self.count = group, check, 0

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        self._check()
        _, value = next(self._group)
        self.count += 1
        return value


def reduce_groups(
    pairs: Iterable[tuple[Any, Any]], reducer: Reducer, record_log: RecordLog, check: Callable[[], None]
) -> list[tuple[Any, int]]:
    """Reduces each key's values with `reducer`, and writes the results to `record_log`.

    Returns the most frequent keys, each with its number of values.
    pairs: (key, value) pairs in which equal keys are adjacent, and are the same object.
    check: called for each value and each result; it may raise to abort.
    """
    counts: list[tuple[int, int, Any]] = []  # values, tie-break, key
    tie = itertools.count()
    for key, group in itertools.groupby(pairs, key=lambda pair: pair[0]):
        values = _Values(group, check)
        check()
        for result_key, result in _results(reducer, key, values):
            check()
            _put(record_log, result_key, result)
        collections.deque(values, 0)  # Values that the reducer did not read are counted too.
        entry = (values.count, next(tie), key)
        if len(counts) < FREQUENT:
            heapq.heappush(counts, entry)
        elif entry > counts[0]:
            heapq.heapreplace(counts, entry)
    return [(key, count) for count, _, key in counts]


def _results(reducer: Reducer, key: Any, values: Iterator[Any]) -> Iterator[tuple[Any, Any]]:
    """Yields a reducer's pairs: the key with its return value, or the pairs that it yields if it is a generator."""
    try:
        result = reducer(key, values)
    except StopIteration as error:
        raise Error(f"mapreduce: reduce raised StopIteration for key {key!r}") from error
    if not isinstance(result, GeneratorType):
        yield key, result
        return
    for pair in result:
        if not isinstance(pair, tuple) or len(pair) != 2:
            raise InvalidArgument(f"mapreduce: reduce yielded {pair!r} for key {key!r}, wanted pairs of key and value")
        yield pair


def _put(record_log: RecordLog, key: Any, result: Any) -> None:
    if isinstance(result, Iterator):
        raise InvalidArgument(
            f"mapreduce: the result of key {key!r} is an iterator, wanted its values; wrap it in list()"
        )
    try:
        record_log.put(key, result)
    except InvalidArgument:
        raise
    except Exception as error:
        raise InvalidArgument(f"mapreduce: the result of key {key!r} cannot be kept: {error}") from error

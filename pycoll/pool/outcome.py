"""The outcomes of calls on another rank: their results, or the exceptions that they raised."""

import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..errors import Error
from ..runtime.messages.agreement import describe
from ..runtime.messages.pickling import dumps, loads

Call = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]
Outcome = tuple[bool, Any]  # True and the result, or False and a Raised
RetryOn = tuple[type[BaseException], ...]

#: Types that are known to survive pickling. The elements of containers are not checked.
_picklable_types: set[type] = {type(None), bool, int, float, complex, str, bytes, list, tuple, dict, set, np.ndarray}


class RemoteTraceback(Exception):
    """The traceback of an exception on another rank. It becomes that exception's cause, and is printed with it."""


@dataclass
class Raised:
    """An exception that is sent to another rank, with its traceback as text."""

    error: BaseException
    trace: str = ""

    def __post_init__(self) -> None:
        self.trace = self.trace or "".join(traceback.format_exception(self.error))

    def on(self, rank: int) -> BaseException:
        """Returns the exception for the master to raise, with the traceback from `rank` as its cause."""
        if self.error.__traceback__ is None and self.error.__cause__ is None:
            self.error.__cause__ = RemoteTraceback(f"\nOn rank {rank}:\n{self.trace}")
        return self.error

    def portable(self) -> Raised:
        """Returns this object, or if its exception does not survive pickling, one with an Error that describes it."""
        why = _pickling_error(self.error)
        if why is None:
            return self
        name = type(self.error).__name__
        return Raised(Error(f"TaskPool: a task raised {describe(self.error)}; {name} itself {why}"), self.trace)


def attempt(call: Call, retries: int, retry_on: RetryOn) -> Outcome:
    """Runs `call`, and returns (True, its result) or (False, its exception as a Raised).

    An exception of a type in `retry_on` is retried up to `retries` times. Only KeyboardInterrupt propagates.
    """
    function, args, kwargs = call
    while True:
        try:
            return True, function(*args, **kwargs)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            if not retries or not isinstance(error, retry_on):
                return False, Raised(error)
            retries -= 1


@dataclass
class Chunk:
    """The results of a group of consecutive calls of TaskPool.map, which a worker ran as one task.

    results: those of the calls before the first exception or the time limit.
    raised: that exception, if there was one.
    seconds: how long the calls took.
    """

    results: list[Any]
    raised: Raised | None
    seconds: float

    def portable(self) -> Chunk:
        """Returns this chunk, cut off with an error at the first result that does not survive pickling."""
        for i, result in enumerate(self.results):
            if why := _pickling_error(result):
                return Chunk(self.results[:i], Raised(TypeError(f"the result {why}")), self.seconds)
        return Chunk(self.results, self.raised and self.raised.portable(), self.seconds)


def chunk(function: Callable[..., Any], columns: list[Any], retries: int, retry_on: RetryOn, most: float) -> Chunk:
    """Calls `function` as map(function, *columns) would, and returns the results as a Chunk.

    It stops at the first call that still raises after its retries, and starts no call after `most` seconds.
    """
    begin, results = time.perf_counter(), []
    for arguments in zip(*columns, strict=True):
        try:
            results.append(function(*arguments))
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            succeeded, value = False, Raised(error)
            if retries and isinstance(error, retry_on):
                succeeded, value = attempt((function, arguments, {}), retries - 1, retry_on)
            if not succeeded:
                return Chunk(results, value, time.perf_counter() - begin)
            results.append(value)
        if time.perf_counter() - begin > most:
            break
    return Chunk(results, None, time.perf_counter() - begin)


def pack_outcomes(seconds: float, outcomes: list[Outcome] | Exception) -> np.ndarray:
    """Serializes a worker's reply to a batch of calls.

    seconds: how long the calls took.
    outcomes: those of the calls that the worker ran, or the exception that kept it from unpickling the batch.
    """
    if isinstance(outcomes, Exception):
        return dumps((seconds, Raised(outcomes).portable()))
    try:
        return dumps((seconds, [_picklable_outcome(outcome) for outcome in outcomes]))
    except Exception:  # An element of a list or another container cannot be pickled.
        return dumps((seconds, [_picklable_outcome(outcome, checks_elements=True) for outcome in outcomes]))


def _picklable_outcome(outcome: Outcome, checks_elements: bool = False) -> Outcome:
    succeeded, value = outcome
    if isinstance(value, Raised):
        return succeeded, value.portable()
    if isinstance(value, Chunk):
        known = _picklable_types.issuperset(map(type, value.results)) and not checks_elements
        return succeeded, value if known and value.raised is None else value.portable()
    if type(value) in _picklable_types and not checks_elements:
        return outcome
    why = _pickling_error(value)
    return (False, Raised(TypeError(f"the result {why}"))) if why else outcome


def _pickling_error(value: Any) -> str | None:
    """Returns why a value cannot be pickled and unpickled, or None if it can.

    On success it caches the value's type as picklable, unless the value is an exception.
    """
    if type(value) in (int, float, str) or (type(value) is np.ndarray and not value.dtype.hasobject):
        return None
    try:
        message = dumps(value)
    except Exception as error:
        return f"cannot be pickled: {error}"
    try:
        loads(message)
    except Exception as error:
        return f"cannot be unpickled: {error}"
    if not isinstance(value, BaseException):
        _picklable_types.add(type(value))
    return None

"""Checks that all ranks have valid and equal arguments, and raises on all ranks if they do not.

One allreduce of 32 bytes tells whether the ranks agree. Texts are exchanged only if they do not.
"""

import hashlib
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np

from ...errors import Error, InvalidArgument, MismatchError
from .communicator import Communicator
from .fingerprint import fingerprint


@contextmanager
def agreement(comm: Communicator, subject: str, timeout: float | None = None) -> Iterator[dict[str, object]]:
    """A context manager that checks values for equality across ranks, and raises one rank's error on all. Collective.

    ::

        with agreement(comm, "TaskPool") as facts:
            check_whole("TaskPool", "retries", retries, 0)
            facts["retries"] = retries

    A rank that raises skips the rest of the block, so nothing in the block may wait for another rank.

    Args:
        comm: the ranks that must agree.
        subject: the prefix of error messages, which is compared as well.
        timeout: seconds to wait for the other ranks; default: the communicator's.

    Yields:
        A dictionary to fill with the values that must be equal. Each key names its value in error messages. Values are
        strings, or anything that `fingerprint` takes.

    Raises:
        InvalidArgument or MismatchError: the block raised it on some rank. All ranks get the same message.
        MismatchError: a value differs. The message names the first such value on the lowest rank that differs from
            rank 0.
        Error: the block raised another kind of exception on another rank. That rank re-raises its own exception.
    """
    facts: dict[str, object] = {}
    own, refusal = _Statement(subject), None
    try:
        yield facts
        if comm.size > 1:
            own = _Statement(subject, [(what, _comparable_text(fact)) for what, fact in facts.items()])
    except Exception as error:
        own, refusal = _Statement(subject, [], _shared_error_class(error), describe(error)), error
    if comm.size == 1:
        if refusal:
            raise refusal
        return
    if _all_equal(comm, own, timeout) and not refusal:
        return
    statements = comm.allgather_object(own)
    if any(statement.refusal is not None for statement in statements):
        _raise_first_error(comm, statements, refusal)
    raise MismatchError(_describe_difference(comm, statements))


class _Statement(NamedTuple):
    """The values that a rank wants compared, or its error. Ranks exchange these if their hashes differ."""

    subject: str
    facts: Sequence[tuple[str, str]] = ()
    kind: type[Error] | None = None  # the error's class, if all ranks can raise it
    refusal: str | None = None


def _all_equal(comm: Communicator, own: _Statement, timeout: float | None) -> bool:
    """Whether all ranks have the same _Statement. Collective.

    A rank that has an error hashes None instead, so that the ranks without an error see a difference.
    """
    extremes = extremes_of(own if own.refusal is None else None)
    comm.allreduce(extremes, "max", timeout=timeout)
    return all_equal(extremes)


def extremes_of(statement: object) -> np.ndarray:
    """Returns a hash of `statement` and its bitwise complement, as an array of 32 bytes.

    After a "max" allreduce of that array, all_equal() tells whether all ranks had the same statement.
    """
    words = np.frombuffer(hashlib.sha256(repr(statement).encode()).digest()[:16], np.int64)
    # A word is equal on all ranks if its maximum is its minimum, and ~ reverses the order.
    return np.concatenate([words, ~words])


def all_equal(extremes: np.ndarray) -> bool:
    return bool((extremes[:2] == ~extremes[2:]).all())


def _raise_first_error(comm: Communicator, statements: Sequence[_Statement], refusal: Exception | None) -> None:
    """Raises one of the ranks' errors on this rank.

    A rank whose own error is neither InvalidArgument nor MismatchError raises that error. The others raise the lowest
    rank's error of these two classes, or else an Error that names the lowest rank that failed.
    """
    if refusal and not _shared_error_class(refusal):
        raise refusal
    refused = [rank for rank, statement in enumerate(statements) if statement.refusal is not None]
    rank = min(refused, key=lambda rank: (statements[rank].kind is None, rank))
    subject, _, kind, message = statements[rank]
    if kind is None:
        raise Error(f"{subject}: rank {comm.world_rank(rank)} failed: {message}")
    if len(refused) < len(statements):
        message = with_rank(comm, str(message), rank)
    if isinstance(refusal, kind):
        refusal.args = (message,)
        raise refusal
    raise kind(message) from refusal


def _describe_difference(comm: Communicator, statements: Sequence[_Statement]) -> str:
    differing = next(rank for rank, statement in enumerate(statements) if statement != statements[0])
    first, other = statements[0], statements[differing]
    zero, rank = (f"rank {comm.world_rank(each)}" for each in (0, differing))
    if other.subject != first.subject:
        return f"{rank} called {other.subject}, but {zero} {first.subject}"
    for (what, here), (name, there) in zip(first.facts, other.facts, strict=False):
        if what != name:
            return f"{first.subject}: {rank} has {name}, {there}, where {zero} has {what}, {here}"
        if here != there:
            return f"{first.subject}: {what} is {there} on {rank}, but {here} on {zero}"
    shorter = min(len(first.facts), len(other.facts))
    longer, has, lacks = (first, zero, rank) if len(first.facts) > len(other.facts) else (other, rank, zero)
    what, value = longer.facts[shorter]
    return f"{first.subject}: {what}, {value} on {has}, does not exist on {lacks}"


def _shared_error_class(error: BaseException) -> type[Error] | None:
    """Returns InvalidArgument or MismatchError if `error` is one, since all ranks then raise that class; else None."""
    return next((kind for kind in (InvalidArgument, MismatchError) if isinstance(error, kind)), None)


def with_rank(comm: Communicator, message: str, rank: int) -> str:
    """Returns `message` with "(on rank N)" appended, unless it already names a rank."""
    return message if re.search(r"\brank \d", message) else f"{message} (on rank {comm.world_rank(rank)})"


def describe(error: BaseException) -> str:
    """Returns an exception's text, to be sent to other ranks. It works even if the exception's __str__ raises."""
    try:
        return str(error) if isinstance(error, Error) else f"{type(error).__name__}: {error}"
    except Exception as another:
        return f"{type(error).__name__}, whose str() raised {type(another).__name__}"


def headline(error: BaseException) -> str:
    """Returns an exception's class and the first line of its text, as in "KeyError: 'x'"."""
    name = type(error).__name__
    return f"{name}: {describe(error).removeprefix(f'{name}: ')}".partition("\n")[0].removesuffix(": ")


def _comparable_text(fact: object) -> str:
    return fact if isinstance(fact, str) else fingerprint(fact)


__all__ = ["agreement", "all_equal", "describe", "extremes_of", "with_rank"]

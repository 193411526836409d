"""Ranks agree on what they were asked for: a wrong argument on one of them is raised on all, and so is a difference.

One allreduce of 32 bytes tells whether all is well; only where it is not do texts travel.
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
    """Raises on all ranks what the block raises on one, and compares the facts that it collects. Collective.

    ::

        with agreement(comm, "TaskPool") as facts:
            check_whole("TaskPool", "retries", retries, 0)
            facts["retries"] = retries

    All ranks come to the block's end, so nothing in it may wait for another rank.

    Args:
        comm: the ranks that must agree.
        subject: opens the sentences; compared as well.
        timeout: seconds to wait for the other ranks; default: the communicator's.

    Yields:
        A dictionary for what must be alike: its name in a sentence, and a text or anything that `fingerprint` takes.

    Raises:
        InvalidArgument or MismatchError: the block raised it on some rank; one sentence on all ranks.
        MismatchError: a fact differs; names the first one, on the lowest rank where it is not as on rank 0.
        Error: the block raised something else on another rank. Where it did, that is raised as it is.
    """
    facts: dict[str, object] = {}
    mine, refusal = _Statement(subject), None
    try:
        yield facts
        if comm.size > 1:
            mine = _Statement(subject, [(what, _text(fact)) for what, fact in facts.items()])
    except Exception as error:
        mine, refusal = _Statement(subject, [], _kind(error), describe(error)), error
    if comm.size == 1:
        if refusal:
            raise refusal
        return
    if _all_equal(comm, mine, timeout) and not refusal:
        return
    every = comm.allgather_object(mine)
    if any(statement.refusal is not None for statement in every):
        _refuse(comm, every, refusal)
    raise MismatchError(_difference(comm, every))


class _Statement(NamedTuple):
    """What a rank tells the others where not all is well."""

    subject: str
    facts: Sequence[tuple[str, str]] = ()
    kind: type[Error] | None = None  # of the refusal, where all ranks can raise it
    refusal: str | None = None


def _all_equal(comm: Communicator, mine: _Statement, timeout: float | None) -> bool:
    """Whether all ranks state the same. None stands for a refusal, so that others see a difference."""
    extremes = extremes_of(mine if mine.refusal is None else None)
    comm.allreduce(extremes, "max", timeout=timeout)
    return all_equal(extremes)


def extremes_of(statement: object) -> np.ndarray:
    """32 bytes for an allreduce of "max", after which all_equal() says whether all ranks had the same statement."""
    words = np.frombuffer(hashlib.sha256(repr(statement).encode()).digest()[:16], np.int64)
    # Words are the same everywhere if the largest is the smallest, and ~ turns the order round.
    return np.concatenate([words, ~words])


def all_equal(extremes: np.ndarray) -> bool:
    return bool((extremes[:2] == ~extremes[2:]).all())


def _refuse(comm: Communicator, every: Sequence[_Statement], refusal: Exception | None) -> None:
    """Raises the refusal of the lowest rank that has one which all ranks can raise, or else of the lowest."""
    if refusal and not _kind(refusal):
        raise refusal
    refused = [rank for rank, statement in enumerate(every) if statement.refusal is not None]
    rank = min(refused, key=lambda rank: (every[rank].kind is None, rank))
    subject, _, kind, sentence = every[rank]
    if kind is None:
        raise Error(f"{subject}: rank {comm.world_rank(rank)} failed: {sentence}")
    if len(refused) < len(every):
        sentence = with_rank(comm, str(sentence), rank)
    if isinstance(refusal, kind):
        refusal.args = (sentence,)
        raise refusal
    raise kind(sentence) from refusal


def _difference(comm: Communicator, every: Sequence[_Statement]) -> str:
    odd = next(rank for rank, statement in enumerate(every) if statement != every[0])
    first, other = every[0], every[odd]
    zero, rank = (f"rank {comm.world_rank(each)}" for each in (0, odd))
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


def _kind(error: BaseException) -> type[Error] | None:
    """The class that all ranks raise for it; None: it is only this rank's."""
    return next((kind for kind in (InvalidArgument, MismatchError) if isinstance(error, kind)), None)


def with_rank(comm: Communicator, sentence: str, rank: int) -> str:
    """The sentence for other ranks: it names the rank that it is about."""
    return sentence if re.search(r"\brank \d", sentence) else f"{sentence} (on rank {comm.world_rank(rank)})"


def describe(error: BaseException) -> str:
    """What an exception says, for other ranks, whatever its class does when it is asked."""
    try:
        return str(error) if isinstance(error, Error) else f"{type(error).__name__}: {error}"
    except Exception as another:
        return f"{type(error).__name__}, whose str() raised {type(another).__name__}"


def headline(error: BaseException) -> str:
    """ "KeyError: 'x'": its class, and the first line of what it says."""
    name = type(error).__name__
    return f"{name}: {describe(error).removeprefix(f'{name}: ')}".partition("\n")[0].removesuffix(": ")


def _text(fact: object) -> str:
    return fact if isinstance(fact, str) else fingerprint(fact)


__all__ = ["agreement", "all_equal", "describe", "extremes_of", "with_rank"]

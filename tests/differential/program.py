"""What is drawn: steps, each with a part for some ranks, and the program that they make up."""

import textwrap
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from .tensors import Spec


class Setting(NamedTuple):
    size: int
    transport: str
    backend: str  # It is "gloo", "pycoll", or "switch" for pycoll under PYCOLL_REPLACE_GLOO.


def groups(size: int) -> dict[str, list[int]]:
    """The members of the groups that every job has, by the name that programs use."""
    ranks = list(range(size))
    return {"world": ranks, "twin": ranks, "tail": ranks[1:], "ends": [0, size - 1]}


@dataclass
class Part:
    """One rank's source for a step. It has a blocking form, an asynchronous one, or both."""

    tensors: dict[str, Spec] = field(default_factory=dict)
    setup: list[str] = field(default_factory=list)
    blocking: list[str] = field(default_factory=list)
    start: list[str] = field(default_factory=list)
    wait: list[str] = field(default_factory=list)  # If this is empty, `start` leaves a Work in w<number>.
    after: list[str] = field(default_factory=list)
    calls_operator: bool = False
    # The reference gives what a label should hold. It is computed only where Gloo is no judge.
    reference: dict[str, Callable] = field(default_factory=dict)


@dataclass
class Step:
    number: int
    group: str
    parts: dict[int, Part]
    name: str = ""
    queue: tuple = ()  # All ranks start the steps of one queue in the same order.
    needs_wait: bool = False  # Gloo finishes some calls only inside wait(), so they cannot be polled or dropped.
    traits: set[str] = field(default_factory=set)  # They say which listed differences can apply.


@dataclass
class Program:
    name: str
    steps: list[Step]
    sources: list[str]

    def __str__(self) -> str:
        return listing(self.sources)


def listing(sources: list[str]) -> str:
    return "\n".join(f"  rank {rank}:\n{textwrap.indent(text, '    ')}" for rank, text in enumerate(sources) if text)


def block(head: str, lines: list[str]) -> list[str]:
    return [f"{head}:", *(f"    {line}" for line in lines)]

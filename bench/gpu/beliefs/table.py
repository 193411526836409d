"""The table of experiments, and how one says what it saw.

An experiment is a function of a Gpu, and its docstring is the sentence in the report. A belief holds if the function
returns, and is false if it raises Refuted or a call of CUDA fails: then the stand-in is wrong. A property is what
machines differ in and the stand-in imitates either way; its function returns what it found.
"""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from cuda_stand_in.runtime import CudaError, call

# Beliefs are not to depend on what the user has set. Each of CUDA's variables stands beside the stand-in's.
EAGER = {"CUDA_MODULE_LOADING": "EAGER", "STAND_IN_LAZY": "0"}
LAZY = {"CUDA_MODULE_LOADING": "LAZY", "STAND_IN_LAZY": "1"}
MANY_QUEUES = {"CUDA_DEVICE_MAX_CONNECTIONS": "8", "STAND_IN_ONE_QUEUE": "0"}
ONE_QUEUE = {"CUDA_DEVICE_MAX_CONNECTIONS": "1", "STAND_IN_ONE_QUEUE": "1"}
USUAL = EAGER | MANY_QUEUES | {"CUDA_LAUNCH_BLOCKING": "0"}


class Refuted(Exception):
    """Says what was seen instead."""


class NotChecked(Exception):
    """Says what the machine lacks."""


class Broken(Exception):
    """An experiment has a fault of its own."""


class Found(NamedTuple):
    """The value of a property, and the setting with which the stand-in imitates it."""

    value: str
    setting: str


@dataclass(frozen=True)
class Experiment:
    """variables: of its process. by_mps: it runs in the step that has a Multi-Process Service to itself."""

    name: str
    says: str
    run: Callable[[Any], Found | None]
    variables: dict[str, str]
    by_mps: bool


TABLE: list[Experiment] = []


def experiment(variables: dict[str, str] = USUAL, *, by_mps: bool = False) -> Callable[[Any], Any]:
    """Enters a function into the table."""

    def enter(run: Any) -> Any:
        TABLE.append(Experiment(run.__name__, " ".join(run.__doc__.split()), run, variables, by_mps))
        return run

    return enter


def want(true: object, seen_otherwise: str) -> None:
    if not true:
        raise Refuted(seen_otherwise)


def answer_of(name: str, *arguments: Any) -> str:
    """The name of what a call of the runtime returns, as "cudaSuccess"."""
    try:
        call(name, *arguments)
    except CudaError as error:
        return error.name
    return "cudaSuccess"


@contextlib.contextmanager
def answers() -> Iterator[Callable[[str, str, str], None]]:
    """Gives expect(what, came, wanted), and refutes at the end, so that one wrong answer does not hide the next."""
    wrong: list[str] = []

    def expect(what: str, came: str, wanted: str) -> None:
        if came != wanted:
            wrong.append(f"{what} gave {came}, not {wanted}")

    try:
        yield expect
    except CudaError as error:
        if not wrong:
            raise
        wrong.append(f"then {error}")
    want(not wrong, "; ".join(wrong))

"""Forms of calls that still work, with a warning, until docs/stability.md lets them go."""

from __future__ import annotations

import functools
import inspect
import warnings
from collections.abc import Callable
from typing import Any, TypeVar, cast

from .communicator import Communicator
from .continuing import ContinuingCommunicator

Function = TypeVar("Function", bound=Callable[..., Any])


def comm_was_first(function: Function) -> Function:
    """For a function or constructor whose `comm` stood before the other arguments."""
    names = [name for name in inspect.signature(function).parameters if name != "comm"]
    place = int(names[0] == "self")
    names.insert(place, "comm")

    @functools.wraps(function)
    def call(*given: Any, **named: Any) -> Any:
        if len(given) <= place or not isinstance(given[place], (Communicator, ContinuingCommunicator)):
            return function(*given, **named)
        who = function.__qualname__.removesuffix(".__init__")
        warnings.warn(f"{who}: comm as the first argument ends with 0.3; give it as comm=", DeprecationWarning, 2)
        return function(**dict(zip(names, given, strict=False)), **named)

    return cast(Function, call)

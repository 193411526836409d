"""The forms of earlier releases. Each works for ever, and may warn; docs/stability.md lists them."""

from __future__ import annotations

import functools
import inspect
import warnings
from collections.abc import Callable
from typing import Any, TypeVar, cast

from . import _core
from .errors import InvalidArgument

Function = TypeVar("Function", bound=Callable[..., Any])
Class = TypeVar("Class", bound=type)

#: The present name of each argument or field that had another one.
RENAMED = {"everywhere": "intra_node", "every": "sync_every", "outer": "outer_optimizer"}


def _warn(who: str, old: str, new: str) -> None:
    """To be called by the function that the user called."""
    warnings.warn(f"{who}: {old} is deprecated; use {new}", DeprecationWarning, 3)


def _name_of(function: Callable[..., Any]) -> str:
    return function.__qualname__.removesuffix(".__init__")


def _former_names(names: Any) -> dict[str, str]:
    return {old: new for old, new in RENAMED.items() if new in names}


def takes_former_names(function: Function) -> Function:
    """For a function or constructor with arguments that are in RENAMED."""
    former = _former_names(inspect.signature(function).parameters)

    @functools.wraps(function)
    def call(*given: Any, **named: Any) -> Any:
        for old, new in former.items():
            if old in named:
                if new in named:
                    raise InvalidArgument(f"{_name_of(function)}: got both {new}= and its former name {old}=")
                _warn(_name_of(function), f"{old}=", f"{new}=")
                named[new] = named.pop(old)
        return function(*given, **named)

    return cast(Function, call)


def has_former_fields(cls: Class) -> Class:
    """For a frozen dataclass with fields that are in RENAMED: as arguments, as attributes, and in pickles."""
    former = _former_names(cls.__dataclass_fields__)  # type: ignore[attr-defined]
    construct = cls.__init__  # type: ignore[misc]
    restore = getattr(cls, "__setstate__", lambda self, state: vars(self).update(state))

    @functools.wraps(construct)
    def initialize(self: Any, *given: Any, **named: Any) -> None:
        for old, new in former.items():
            if old in named:
                _warn(cls.__name__, f"{old}=", f"{new}=")
                named[new] = named.pop(old)  # dataclasses.replace() gives both, and means the former.
        construct(self, *given, **named)

    def unpickle(self: Any, state: Any) -> None:
        if isinstance(state, dict):
            state = {former.get(name, name): value for name, value in state.items()}
        restore(self, state)

    def attribute(old: str, new: str) -> property:
        def read(self: Any) -> Any:
            _warn(cls.__name__, f".{old}", f".{new}")
            return getattr(self, new)

        return property(read, doc=f"The former name of `{new}`.")

    added = {old: attribute(old, new) for old, new in former.items()}
    for name, value in {"__init__": initialize, "__setstate__": unpickle, **added}.items():
        setattr(cls, name, value)
    return cls


def comm_was_first(function: Function) -> Function:
    """For a function or constructor whose `comm` stood before the other arguments."""
    names = [name for name in inspect.signature(function).parameters if name != "comm"]
    place = int(names[0] == "self")
    names.insert(place, "comm")

    @functools.wraps(function)
    def call(*given: Any, **named: Any) -> Any:
        if len(given) <= place or not _is_communicator(given[place]):
            return function(*given, **named)
        _warn(_name_of(function), "comm as the first argument", "comm=")
        return function(**dict(zip(names, given, strict=False)), **named)

    return cast(Function, call)


def _is_communicator(value: Any) -> bool:
    """By name for the ContinuingCommunicator, since the package that has it imports this module."""
    return isinstance(value, _core.Communicator) or any(
        base.__name__ == "ContinuingCommunicator" for base in type(value).__mro__
    )

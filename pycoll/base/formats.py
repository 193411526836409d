"""Versions of stored data. docs/stability.md lists the formats, and tests/released/ has a sample of each version."""

import dataclasses
from typing import Any

from ..errors import InvalidArgument

PICKLE_VERSION = 3  # Versions 1 and 2 have no number in them: the attributes, or the constructor's arguments.
_VERSION_KEY = "__version__"


def check_version(operation: str, source: object, got: Any, newest: int, *, rank: int | None = None) -> int:
    """Returns the format version `got`, or raises InvalidArgument unless it is an integer from 1 to `newest`.

    source: names the data in the error message, such as a file or "the state dict".
    """
    if isinstance(got, bool) or not isinstance(got, int) or got < 1:
        raise damaged(operation, source, f"its version is {got!r}, wanted a whole number up to {newest}", rank=rank)
    if got > newest:
        cause = f"has version {got} and this release reads up to version {newest}: upgrade pycoll"
        raise InvalidArgument(f"{operation}: {_rank_prefix(rank)}{source} {cause}")
    return got


def damaged(operation: str, source: object, cause: str, *, rank: int | None = None) -> InvalidArgument:
    """Returns an InvalidArgument that says that the stored data `source` is damaged, and why."""
    return InvalidArgument(f"{operation}: {_rank_prefix(rank)}{source} is damaged: {cause}")


class Versioned:
    """Base class of frozen dataclasses that users pickle. It adds a format version, and checks the fields on loading.

    The pickle refers to no callable except the class, so `torch.serialization.add_safe_globals([the class])` is enough
    for torch.load to accept it.
    """

    def __getstate__(self) -> dict[str, Any]:
        derived = {field.name for field in _fields(self) if not field.init}  # The core's objects cannot be pickled.
        kept = {name: value for name, value in vars(self).items() if name not in derived}
        return {_VERSION_KEY: PICKLE_VERSION, **kept}

    def __setstate__(self, state: Any) -> None:
        source = f"the pickled {type(self).__name__}"
        if not isinstance(state, dict):
            raise damaged("unpickle", source, f"its state is a {type(state).__name__}, wanted a dict")
        state = dict(state)
        version = check_version("unpickle", source, state.pop(_VERSION_KEY, 1), PICKLE_VERSION)
        fields = {field.name: field for field in _fields(self) if field.init}
        if type(self).__module__.startswith("pycoll."):  # A user's subclass may have any attributes.
            if unknown := [name for name in state if name not in fields]:
                raise damaged("unpickle", source, f"version {version} has no field {unknown[0]!r}")
            if missing := [name for name in fields if name not in state and not hasattr(self, name)]:
                raise damaged("unpickle", source, f"its field {missing[0]!r} is missing")
            # A pickle lacks the fields that later releases have added, and gets their defaults.
            state |= {name: getattr(self, name) for name in fields if name not in state}
        vars(self).update(state)
        try:
            getattr(self, "__post_init__", lambda: None)()
        except (InvalidArgument, TypeError) as error:
            raise damaged("unpickle", source, str(error)) from error


def _fields(value: Any) -> tuple[dataclasses.Field[Any], ...]:
    return dataclasses.fields(value) if dataclasses.is_dataclass(value) else ()


def _rank_prefix(rank: int | None) -> str:
    return "" if rank is None else f"on rank {rank} "

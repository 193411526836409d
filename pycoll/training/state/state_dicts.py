"""Validates the entries of loaded state dicts, and stores NumPy arrays so that torch.load accepts them.

It does not need torch.
"""

import sys
from collections.abc import Mapping
from numbers import Integral, Real
from typing import Any

import numpy as np

from ...base.formats import check_version, damaged
from ...errors import InvalidArgument

VERSION = 4  # layouts 1 and 2 have no number


class StoredArray(np.ndarray):
    """A NumPy array that a process with torch pickles as a tensor, because ``torch.load`` refuses arrays by default."""

    def __reduce_ex__(self, protocol: Any) -> Any:
        plain, torch = np.asarray(self), sys.modules.get("torch")
        return (torch.from_numpy(plain.copy()) if torch else plain).__reduce_ex__(protocol)


def stored(array: Any) -> np.ndarray:
    """Returns a copy of the array for a state dict, as a StoredArray."""
    return np.asarray(array).copy().view(StoredArray)


class Entries:
    """Validating getters for a state dict that `operation` is loading. A bad entry raises InvalidArgument naming it."""

    def __init__(self, operation: str, state: Any, rank: int | None = None, prefix: str = "") -> None:
        self._operation, self._rank, self._prefix = operation, rank, prefix
        if not isinstance(state, Mapping):
            raise self.damaged(f"{repr(prefix[:-1]) if prefix else 'it'} is {_describe(state)}, wanted a dict")
        self.state = state

    def versioned(self, newest: int = VERSION) -> Entries:
        """Returns self, or raises InvalidArgument if a later release has written the state."""
        check_version(self._operation, "the state dict", self.state.get("version", 1), newest, rank=self._rank)
        return self

    def damaged(self, cause: str) -> InvalidArgument:
        """Returns the InvalidArgument for a damaged state dict, with `cause` in its message."""
        return damaged(self._operation, "the state dict", cause, rank=self._rank)

    def get(self, key: Any) -> Any:
        """Returns the entry `key`, whatever its type."""
        if key not in self.state:
            raise self.damaged(f"it has no '{self._prefix}{key}'")
        return self.state[key]

    def part(self, key: Any) -> Entries:
        """Returns the entry `key`, which must be a dict."""
        return self.within(key, self.get(key))

    def within(self, key: Any, state: Any) -> Entries:
        """Returns Entries for `state`, a dict nested somewhere in this one. `key` is its path in error messages."""
        return Entries(self._operation, state, self._rank, f"{self._prefix}{key}.")

    def whole(self, key: Any, least: int = 0) -> int:
        """Returns the entry `key`, which must be a whole number of at least `least`."""
        if not _is_integer(got := self.get(key)) or got < least:
            raise self.wrong(key, f"a whole number of at least {least}")
        return int(got)

    def wholes(self, key: Any, below: int) -> list[int]:
        """Returns the entry `key`, which must be a list of whole numbers from 0 to `below` - 1."""
        got = self.get(key)
        if not isinstance(got, (list, tuple)) or not all(_is_integer(each) and 0 <= each < below for each in got):
            raise self.wrong(key, f"a list of whole numbers from 0 to {below - 1}")
        return [int(each) for each in got]

    def flag(self, key: Any) -> bool:
        """Returns the entry `key`, which must be True or False."""
        if (got := self.get(key)) not in (False, True):
            raise self.wrong(key, "True or False")
        return bool(got)

    def positive(self, key: Any) -> float:
        """Returns the entry `key`, which must be a finite number above 0."""
        if not isinstance(got := self.get(key), Real) or not 0 < float(got) < np.inf:
            raise self.wrong(key, "a finite number above 0")
        return float(got)

    def array(self, key: Any, size: int | None = None) -> np.ndarray:
        """Returns a NumPy copy of the entry `key`, which must be a flat array, tensor or list of floats."""
        got = self.get(key)
        try:
            array = np.array(got.detach().cpu().numpy() if hasattr(got, "detach") else got)
        except TypeError, ValueError, RuntimeError:
            array = np.array(None)
        if array.dtype.kind != "f" or array.ndim != 1 or size not in (None, array.size):
            raise self.wrong(key, f"a flat array of {'' if size is None else f'{size} '}floats")
        return array

    def wrong(self, key: Any, wanted: str) -> InvalidArgument:
        """Returns the InvalidArgument for an invalid entry `key`. `wanted` describes a valid value."""
        return self.damaged(f"'{self._prefix}{key}' is {_describe(self.state[key])}, wanted {wanted}")


def _is_integer(got: Any) -> bool:
    return isinstance(got, Integral) and not isinstance(got, bool)


def _describe(got: Any) -> str:
    if hasattr(got, "shape") and hasattr(got, "dtype"):
        return f"{str(got.dtype).removeprefix('torch.')}{list(got.shape)}"
    return repr(got)[:40] if got is None or isinstance(got, (Real, str)) else f"a {type(got).__name__}"

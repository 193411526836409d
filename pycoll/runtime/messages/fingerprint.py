"""Summarizes a Python object as a short text that ranks can compare."""

import hashlib
import math
import re
import sys
from collections.abc import Mapping
from typing import Any

_HASH_THRESHOLD = 16  # Arrays with at least this many elements are shown as a hash.


def fingerprint(thing: Any) -> str:
    """Returns a text that is equal on ranks that have equal values.

    Types and functions appear by their names, objects by their fields, and arrays and tensors by their bits. Memory
    addresses are left out.
    """
    return _fingerprint(thing, ())


def _fingerprint(thing: Any, outer: tuple[int, ...]) -> str:
    if id(thing) in outer:
        return "..."
    outer = (*outer, id(thing))
    if isinstance(thing, Mapping):
        return "{" + ", ".join(f"{_fingerprint(k, outer)}: {_fingerprint(v, outer)}" for k, v in thing.items()) + "}"
    if isinstance(thing, (list, tuple)):
        return "[" + ", ".join(_fingerprint(each, outer) for each in thing) + "]"
    if isinstance(thing, (set, frozenset)):
        return "{" + ", ".join(sorted(_fingerprint(each, outer) for each in thing)) + "}"
    if hasattr(thing, "__qualname__"):
        return str(thing.__qualname__)
    if hasattr(thing, "tolist"):
        return _array_fingerprint(thing)
    if getattr(thing, "__dict__", None) or type(thing).__repr__ is object.__repr__:
        fields = ", ".join(
            f"{name}={_fingerprint(value, outer)}" for name, value in getattr(thing, "__dict__", {}).items()
        )
        return f"{type(thing).__name__}({fields})"
    return re.sub(r" at 0x[0-9a-fA-F]+", "", repr(thing))


def _array_fingerprint(array: Any) -> str:
    """Returns the fingerprint of an array or a tensor."""
    if not array.shape:
        return str(array.tolist())
    numbers = str(array.tolist()) if math.prod(array.shape) < _HASH_THRESHOLD or array.dtype == object else _hash(array)
    return f"{str(array.dtype).removeprefix('torch.')}{list(array.shape)} {numbers}"


def _hash(array: Any) -> str:
    if hasattr(array, "data_ptr"):  # a torch tensor, maybe of a type that NumPy does not have
        array = array.detach().cpu().contiguous().reshape(-1).view(sys.modules["torch"].uint8).numpy()
    return f"numbers with hash {hashlib.sha256(array.tobytes()).hexdigest()[:12]}"


__all__ = ["fingerprint"]

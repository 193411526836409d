"""Searches the heap for modules and optimizers, of which torch keeps no list."""

import gc
import threading
from collections.abc import Iterable
from itertools import chain, compress
from typing import Any

_searching = threading.Lock()  # Ranks may be threads, and one must not unfreeze the heap during another's search.


def instances_of(kind: type, older: Iterable[object]) -> list[Any]:
    """Returns all instances of the class, including those that only wait to be collected.

    older: objects that the instances refer to. If gc.freeze() hides one of these, the frozen objects are searched too.
    """
    older = list(older)
    with _searching:
        found = _visible((kind, *set(map(type, older))))
        if not set(map(id, older)) <= set(map(id, found)) and gc.get_freeze_count():  # Counting is slow.
            gc.unfreeze()
            found = _visible((kind,))
            gc.freeze()
    return [each for each in found if isinstance(each, kind)]


def _visible(kinds: tuple[type, ...]) -> list[Any]:
    """Returns the unfrozen instances of these classes. The scan runs in one call of C code, since a thread that is
    filling a tuple fails if another thread refers to that tuple."""
    types: set[type] = set(kinds)
    new = list(kinds)
    while new:
        subclasses: set[type] = set(type.__subclasses__(new.pop())) - types
        types |= subclasses
        new += subclasses
    objects: list[Any] = []
    fill: Iterable[Any] = filter(None, map(objects.extend, map(gc.get_objects, [None])))
    choose = compress(objects, map(types.__contains__, map(type, objects)))
    return list(chain(fill, choose, iter(objects.clear, None)))

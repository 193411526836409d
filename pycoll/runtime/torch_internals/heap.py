"""Searches the heap for modules and optimizers, of which torch keeps no list."""

import gc
import threading
from collections.abc import Iterable
from itertools import chain, compress
from typing import Any

_search_lock = threading.Lock()  # Ranks may be threads, and one must not unfreeze the heap during another's search.


def instances_of(kind: type, older: Iterable[object]) -> list[Any]:
    """Returns all instances of the class, including unreachable ones that have not been garbage-collected yet.

    older: objects that the wanted instances refer to. If gc.freeze() has hidden one of them from the search, it may
        have hidden instances too, so the frozen objects are then searched as well.
    """
    older = list(older)
    with _search_lock:
        found = _unfrozen_instances((kind, *set(map(type, older))))
        if not set(map(id, older)) <= set(map(id, found)) and gc.get_freeze_count():  # Counting is slow.
            gc.unfreeze()
            found = _unfrozen_instances((kind,))
            gc.freeze()
    return [each for each in found if isinstance(each, kind)]


def _unfrozen_instances(kinds: tuple[type, ...]) -> list[Any]:
    """Returns all instances of these classes that gc.freeze() has not hidden.

    The scan runs in a single C call, during which no other thread runs: a thread that is building a tuple fails if this
    one holds a reference to that tuple.
    """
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

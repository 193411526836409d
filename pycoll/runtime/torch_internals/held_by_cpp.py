"""Keeps the Python object of a Work or a process group alive for as long as torch holds its C++ object.

pybind11 frees the Python object with its last Python reference, and C++ then calls the base class's methods, which hang
or raise. torch does not tell who holds a C++ object, so its reference count is read from memory. That depends on the
layout of pybind11's and c10's objects, and is done only in the releases of torch that were tested.
"""

import atexit
import ctypes
import functools
import os
import threading
import time
import weakref
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from ...base.threads import start_thread
from ...errors import TransportError
from .dynamo import not_compiled

_TESTED_TORCH_VERSIONS = ("2.13.0", "2.16.0")  # Try a further release with tests/torch_backend/test_group_life.py.
_POLL_SECONDS = 0.02  # between two checks of the kept objects
_EXIT_WAIT_SECONDS = 10.0  # that the exit waits for something to be freed

_kept_alive: dict[int, Any] = {}  # by id
_watcher_locks: dict[int, threading.Lock] = {}  # by process; held while its thread runs
_is_exiting = False


def _cpp_refcount(instance: Any) -> int:
    """Reads c10's reference count of an object. pybind11 stores the C++ object's address after Python's header, and c10
    stores the count after the vtable pointer."""
    address = ctypes.c_size_t.from_address(id(instance) + object.__basicsize__).value
    return ctypes.c_uint32.from_address(address + ctypes.sizeof(ctypes.c_void_p)).value


@functools.cache
def can_count() -> bool:
    """Whether _cpp_refcount() works with this torch: the release was tested, and a self-test passes."""
    if torch.__version__.partition("+")[0] not in _TESTED_TORCH_VERSIONS:
        return False
    for instance in (type("Work", (dist.Work,), {})(), type("Group", (dist.ProcessGroup,), {})(0, 1)):
        alone, _boxed = _cpp_refcount(instance), instance.boxed()
        if (alone, _cpp_refcount(instance)) != (1, 2):
            return False
    return True


def keep(instance: dist.Work | dist.ProcessGroup) -> None:
    """Keeps the object alive until C++ no longer holds it, or until exit if its C++ reference count cannot be read."""
    if not can_count():
        _kept_alive[id(instance)] = instance
    elif _cpp_refcount(instance) == 1:
        _kept_alive.pop(id(instance), None)
    else:
        _kept_alive[id(instance)] = instance
        lock = _watcher_locks.setdefault(os.getpid(), threading.Lock())
        if lock.acquire(blocking=False):
            with suppress(TransportError):  # Without a thread, all is kept until the process ends.
                start_thread("pycoll references", functools.partial(_poll_kept_objects, lock))


def keep_work_of_join() -> None:
    """Patches DDP's reducer to keep alive the Work of the all-reduce that counts the ranks that still have inputs.

    Under join(), DDP passes this Work to the C++ reducer, and drops its Python reference before the reducer waits for
    it.
    """
    reducer: Any = dist.Reducer
    give = reducer._set_forward_pass_work_handle
    works: weakref.WeakKeyDictionary[Any, dist.Work] = weakref.WeakKeyDictionary()

    def give_and_keep(self: Any, work: dist.Work, divides_by_all: bool) -> None:
        works[self] = work
        give(self, work, divides_by_all)

    reducer._set_forward_pass_work_handle = not_compiled(give_and_keep)


def _poll_kept_objects(lock: threading.Lock) -> None:
    while True:
        time.sleep(_POLL_SECONDS)
        for key in list(_kept_alive):
            _release_if_unused(key)
        lock.release()  # It is released first, so that whoever adds something now starts a thread or is seen here.
        if _is_exiting or not (_kept_alive and lock.acquire(blocking=False)):
            return


@atexit.register
def _stop_watching() -> None:
    """Stops the thread that polls the kept objects, at exit.

    Freeing an object runs torch's destructors, which release the GIL. They abort the process if their thread tries to
    reacquire the GIL during interpreter shutdown.
    """
    global _is_exiting
    _is_exiting = True
    # No further thread starts.
    _watcher_locks.setdefault(os.getpid(), threading.Lock()).acquire(timeout=_EXIT_WAIT_SECONDS)


def _release_if_unused(key: int) -> None:
    # It is taken out before it is counted, so that a concurrent keep() is never undone.
    instance = _kept_alive.pop(key, None)
    if instance is not None and _cpp_refcount(instance) > 1:
        _kept_alive[key] = instance

"""Stores that a program writes itself, as it would around a key-value service."""

import threading

import torch.distributed as dist


class MinimalStore(dist.Store):
    """It has only what Gloo calls. Like the client of a TCPStore, it serves one call at a time."""

    def __init__(self, inner: dist.Store) -> None:
        super().__init__()
        self._inner, self._lock = inner, threading.Lock()

    def _call(self, name: str, *arguments):
        with self._lock:
            return getattr(self._inner, name)(*arguments)

    def set(self, key, value):
        self._call("set", key, value)

    def get(self, key):
        return self._call("get", key)

    def add(self, key, amount):
        return self._call("add", key, amount)

    def wait(self, keys, timeout=None):
        self._call("wait", keys, *([timeout] if timeout else []))


class CompleteStore(MinimalStore):
    def check(self, keys):
        return self._call("check", keys)

    def compare_set(self, key, expected, desired):
        return self._call("compare_set", key, expected, desired)

    def delete_key(self, key):
        return self._call("delete_key", key)

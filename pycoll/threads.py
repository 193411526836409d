"""Threads that work for a rank beside the program's own."""

from __future__ import annotations

import threading
from collections.abc import Callable

from .errors import TransportError


def start_thread(who: str, work: Callable[[], object]) -> threading.Thread:
    """A thread that runs `work`, named `who`. A daemon: a program that ends with an exception does not wait for it.

    Raises TransportError where the system gives no thread.
    """
    thread = threading.Thread(target=work, name=who, daemon=True)
    try:
        thread.start()
    except RuntimeError as error:
        raise TransportError(f"{who} could not start its thread: {error}") from error
    return thread


__all__ = ["start_thread"]

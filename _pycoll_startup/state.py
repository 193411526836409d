"""What the start-up modules and pycoll share. Neither side can hold it, or each would import the other."""

import os
from contextvars import ContextVar

TYPE_CHECKING = False  # To import typing would delay the start of every rank.
if TYPE_CHECKING:
    from typing import Any

#: Whether it is torch that imports pycoll, which then leaves out what the backend does not need (pycoll/base/lazy.py).
imports_lazily = ContextVar("imports_lazily", default=False)
#: The arguments that jax.distributed.initialize() has had.
started: "dict[str, Any]" = {}
#: What runs at exit just before JAX's own handler, and so after those of the program.
at_exit: "list[Any]" = []


def unbind() -> None:
    """Undoes the default binding of `pycoll run`, since Gloo's threads are much slower on a share of the cores."""
    if mask := int(os.environ.get("PYCOLL_RUN_CPUS", "0"), 16):
        from contextlib import suppress

        with suppress(OSError):  # /proc is hidden.
            for thread in os.listdir("/proc/self/task"):  # noqa: PTH208 (pathlib would delay the start)
                with suppress(OSError):  # The thread has ended.
                    os.sched_setaffinity(int(thread), [cpu for cpu in range(mask.bit_length()) if mask >> cpu & 1])

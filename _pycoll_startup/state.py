"""State shared by the start-up modules and pycoll. It has its own module to avoid an import cycle between them."""

import os
from contextvars import ContextVar

TYPE_CHECKING = False  # To import typing would delay the start of every rank.
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

#: Whether it is torch that imports pycoll, which then leaves out what the backend does not need (pycoll/base/lazy.py).
imports_lazily = ContextVar("imports_lazily", default=False)
#: The arguments with which jax.distributed.initialize() was called.
started: dict[str, Any] = {}
#: Functions that run at exit just before JAX's own handler, and so after those of the program.
at_exit: list[Any] = []
#: What gloo_replaced_by() returns in a rank of that command, and in the rank's child processes.
LAUNCHER = "pycoll run"
_OFF_VALUES = ("0", "false", "off", "no")


def gloo_replaced_by() -> str:
    """Returns what makes pycoll replace Gloo in this process: an environment variable's name, or "pycoll run".

    Returns "" if Gloo is not replaced.
    """
    if variable := secured_by():
        return variable
    if _normalized_value("PYCOLL_REPLACE_GLOO"):
        return "" if keeps_gloo() else "PYCOLL_REPLACE_GLOO"
    if "PYCOLL_RUN_RANK" in os.environ:
        return LAUNCHER
    return "" if _normalized_value("PYCOLL_CODEC") in ("", "none", *_OFF_VALUES) else "PYCOLL_CODEC"


def keeps_gloo(env: Mapping[str, str] = os.environ) -> bool:
    """Returns whether the user has asked to keep Gloo."""
    return _normalized_value("PYCOLL_REPLACE_GLOO", env) in _OFF_VALUES


def secured_by(env: Mapping[str, str] = os.environ) -> str:
    """Returns the name of the environment variable that asks for a secure job, or "".

    A variable with an invalid value is returned too, so that init() reports the error.
    """
    if _normalized_value("PYCOLL_IDENTITY", env):
        return "PYCOLL_IDENTITY"
    return "" if _normalized_value("PYCOLL_SECURE", env) in ("", *_OFF_VALUES) else "PYCOLL_SECURE"


def allows_plaintext(env: Mapping[str, str] = os.environ) -> bool:
    """Returns whether the user has opted out of encryption between machines."""
    return _normalized_value("PYCOLL_SECURE", env) in _OFF_VALUES


def wants_encryption() -> bool:
    """Returns whether traffic should be encrypted.

    True if PYCOLL_SECURE or PYCOLL_IDENTITY asks for a secure job. Also true if the launcher's variables show that the
    job spans hosts, unless the user has turned PYCOLL_SECURE off.
    """
    env = os.environ
    size = env.get("WORLD_SIZE", "1")
    is_loopback = env.get("MASTER_ADDR", "localhost").startswith(("localhost", "127.", "::1"))
    spans_hosts = env["LOCAL_WORLD_SIZE"] != size if "LOCAL_WORLD_SIZE" in env else size != "1" and not is_loopback
    return bool(secured_by()) or (spans_hosts and not allows_plaintext())


def _normalized_value(name: str, env: Mapping[str, str] = os.environ) -> str:
    return env.get(name, "").strip().lower()


def unbind() -> None:
    """Undoes the default CPU binding of `pycoll run`, since Gloo's threads are much slower on a subset of the cores."""
    if mask := int(os.environ.get("PYCOLL_RUN_CPUS", "0"), 16):
        from contextlib import suppress

        with suppress(OSError):  # /proc is hidden.
            for thread in os.listdir("/proc/self/task"):  # noqa: PTH208 (pathlib would delay the start)
                with suppress(OSError):  # The thread has ended.
                    os.sched_setaffinity(int(thread), [cpu for cpu in range(mask.bit_length()) if mask >> cpu & 1])

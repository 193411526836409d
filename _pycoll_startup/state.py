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
#: How messages name the option that keeps NCCL.
KEEP_NCCL = "--keep-nccl or PYCOLL_KEEP_NCCL=1"
_OFF_VALUES, _ON_VALUES = ("0", "false", "off", "no"), ("1", "true", "on", "yes")
_MPI_VARIABLES = {"OMPI_COMM_WORLD_SIZE", "PMI_RANK", "PMIX_RANK"}


def gloo_replaced_by() -> str:
    """Returns what makes pycoll replace Gloo in this process: an environment variable's name, or "pycoll run".

    Returns "" if Gloo is not replaced. Where it is, so is NCCL between machines, unless keeps_nccl().
    """
    if variable := secured_by():
        return variable
    if _normalized_value("PYCOLL_REPLACE_GLOO"):
        return "" if keeps_gloo() else "PYCOLL_REPLACE_GLOO"
    if "PYCOLL_RUN_RANK" in os.environ:
        return LAUNCHER
    if takes_local_steps():
        return "PYCOLL_SYNC_EVERY"
    return "" if _normalized_value("PYCOLL_CODEC") in ("", "none", *_OFF_VALUES) else "PYCOLL_CODEC"


def takes_local_steps() -> bool:
    """Returns whether PYCOLL_SYNC_EVERY asks for local steps. An invalid value does, so that it gets reported."""
    return _normalized_value("PYCOLL_SYNC_EVERY") not in ("", "1", *_OFF_VALUES)


def keeps_gloo(env: Mapping[str, str] = os.environ) -> bool:
    """Returns whether the user has asked to keep Gloo."""
    return _normalized_value("PYCOLL_REPLACE_GLOO", env) in _OFF_VALUES


def keeps_nccl() -> bool:
    """Returns whether the user trusts the network with NCCL: by its option, by PYCOLL_SECURE=0, or by choosing MPI."""
    if _normalized_value("PYCOLL_KEEP_NCCL") in _ON_VALUES:
        return True
    return is_mpi_chosen() or (allows_plaintext() and not secured_by())


def is_mpi_chosen() -> bool:
    """Returns whether the user has started the job with an MPI launcher, and so trusts its network.

    It returns False in a secure job, and if `pycoll run` has chosen that launcher.
    """
    return bool(os.environ.keys() & _MPI_VARIABLES) and not (secured_by() or _normalized_value("PYCOLL_RUN_NO_MPI"))


def is_on_one_host(size: int | None = None) -> bool:
    """Returns whether the launcher's variables show that all ranks, `size` of them if given, are on one host."""
    everywhere = _normalized_value("WORLD_SIZE")
    return bool(everywhere) and _normalized_value("LOCAL_WORLD_SIZE") == everywhere == str(size or everywhere)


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


def forbids_plaintext() -> bool:
    """Returns whether the job may span hosts, and NCCL and JAX's own collectives must not carry its data there."""
    return bool(gloo_replaced_by()) and wants_encryption() and not (is_on_one_host() or keeps_nccl())


def jax_option() -> bool | None:
    """Returns whether PYCOLL_REPLACE_JAX is on, or None if it is unset."""
    return value not in _OFF_VALUES if (value := _normalized_value("PYCOLL_REPLACE_JAX")) else None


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

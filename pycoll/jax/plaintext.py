"""Refuses JAX's own collectives between the hosts of a job that wants encryption."""

import functools
from collections.abc import Callable
from typing import Any

from jax._src import xla_bridge

from _pycoll_startup.state import KEEP_NCCL

from ..errors import InvalidArgument


def check_backends(why_gloo_stays: Callable[[], str]) -> None:
    """Makes JAX raise InvalidArgument in place of returning backends that would send plaintext.

    JAX's plugins cannot do that: JAX only logs their errors, and calls them before it knows its devices.
    """
    make = xla_bridge.backends

    @functools.wraps(make)
    def checked() -> dict[str, Any]:
        backends = make()
        for platform, backend in backends.items():
            if len({device.process_index for device in backend.devices()}) == 1:
                continue
            if platform in ("cuda", "rocm"):
                _refuse("NCCL", "pycoll carries them only on CPUs", KEEP_NCCL)
            if platform == "cpu" and (why := why_gloo_stays()) and not backends.keys() & {"cuda", "rocm"}:
                _refuse("Gloo", why, "PYCOLL_REPLACE_JAX=0")
        return backends

    xla_bridge.backends = checked


def _refuse(library: str, reason: str, option: str) -> None:
    raise InvalidArgument(
        f"JAX: {library} would carry its collectives between hosts in plaintext ({reason}); accept that with {option}"
    )

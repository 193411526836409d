"""PYCOLL_REPLACE_GLOO: every process group that would be Gloo's is pycoll's. See docs/torch.md.

The groups go on calling themselves "gloo", which torch and frameworks read as "tensors are on the CPU".
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch.distributed import distributed_c10d as c10d

from ...base.torch_versions import BACKEND, check_torch
from ...errors import Error
from ..environment import variables
from ..environment.job_key import is_secure
from ..environment.settings import replaces_gloo

#: What pycoll's backend gets as its options when it takes Gloo's place.
IN_PLACE_OF_GLOO = object()
_VARIABLE = "PYCOLL_REPLACE_GLOO"
#: torch batches messages, splits groups and connects eagerly for these only in a process group of its own class.
_ACCELERATED = {"nccl", "xccl", "ucc"}


def group_factory() -> tuple[Callable[..., Any], inspect.Signature]:
    """torch's function that creates process groups, and its signature. Raises Error if it cannot be patched."""
    make = c10d._new_process_group_helper
    signature = inspect.signature(make)
    has_tables = hasattr(c10d._world, "pg_map") and hasattr(c10d._world, "pg_backend_config")
    if not has_tables or not {"backend", "backend_options", "group_rank"} <= signature.parameters.keys():
        raise Error(f"torch {torch.__version__} creates process groups in a way that pycoll does not support")
    return make, signature


def install(load_backend: Callable[[], object]) -> None:
    """To be called once. Raises where it cannot take hold, and then leaves torch as it is."""
    if not replaces_gloo():
        return
    check_torch(BACKEND)
    make, signature = group_factory()

    @functools.wraps(make)
    def make_replaced(*given: Any, **named: Any) -> Any:
        return _make_group(make, signature.bind(*given, **named), load_backend)

    c10d._new_process_group_helper = make_replaced
    if c10d.is_gloo_available():
        _report_direct_use(c10d.ProcessGroupGloo)


def _make_group(make: Callable[..., Any], call: inspect.BoundArguments, load_backend: Callable[[], object]) -> Any:
    asked, is_first = call.arguments["backend"], call.arguments["group_rank"] == 0
    config = c10d.BackendConfig(asked)
    backends = config.get_device_backend_map()
    if "gloo" not in backends.values():
        return make(*call.args, **call.kwargs)
    others = set(backends.values()) - {"gloo"}
    if why := _why_not(others, call.arguments) or _why_not_loaded(load_backend):
        if is_first:
            _say(f'{_VARIABLE} is on, but groups of "{asked}" stay on Gloo: {why}')
        return make(*call.args, **call.kwargs)
    # torch stops at the first backend that is a whole group, as pycoll's is, which then makes the others itself.
    mixed = [f"{device}:pycoll" for device, name in backends.items() if name == "gloo"]
    mixed += [f"{device}:{name}" for device, name in backends.items() if name != "gloo"]
    call.arguments.update(backend=",".join(mixed) if others else "pycoll", backend_options=IN_PLACE_OF_GLOO)
    known, world = list(c10d._world.pg_map), c10d._world.default_pg
    group, store = make(*call.args, **call.kwargs)
    if store is not None and group not in known:  # Else this rank is no member, or a tag has named an earlier group.
        c10d._world.pg_map[group] = asked, store
        c10d._world.pg_backend_config[group] = str(config)
        if is_first and (world is None or "gloo" not in c10d._world.pg_backend_config.get(world, "")):
            _say(f"{_VARIABLE} is on: Gloo's process groups run over pycoll")
    return group, store


def _why_not(others: set[str], arguments: dict[str, Any]) -> str:
    """Why a group has to stay on Gloo; "" if it does not. others: its backends for other devices."""
    if others & _ACCELERATED or (others and (arguments.get("backend_options") or arguments.get("device_id"))):
        return f'they also have {", ".join(sorted(others))}; new_group(backend="gloo") would run over pycoll'
    if getattr(c10d, "_use_torchcomms_enabled", bool)():
        return "torchcomms creates them"
    if arguments.get("enable_reconfigure"):
        return "they are reconfigurable, which requires backend='pycoll'"
    transport = variables.text("GLOO_DEVICE_TRANSPORT").upper()
    if transport == "TCP_TLS":
        remedy = "set PYCOLL_IDENTITY, or PYCOLL_SECURE and PYCOLL_SECRET, for pycoll's own TLS"
        return "" if is_secure() else f"GLOO_DEVICE_TRANSPORT asks for TLS; {remedy}"
    return "" if transport in ("", "TCP", "UV") else f"pycoll does not support GLOO_DEVICE_TRANSPORT={transport}"


def _why_not_loaded(load_backend: Callable[[], object]) -> str:
    try:
        load_backend()
    except (ImportError, AttributeError) as error:
        return f"pycoll's backend does not load with torch {torch.__version__}: {error}"
    return ""


def _report_direct_use(gloo: Any) -> None:
    construct = gloo.__init__

    def construct_and_report(self: Any, *given: Any, **named: Any) -> None:
        construct(self, *given, **named)
        module = sys._getframe(1).f_globals.get("__name__")
        if module != c10d.__name__ and self.rank() == 0:
            _say(f"{_VARIABLE} is on, but {module} constructs a ProcessGroupGloo itself, which stays on Gloo")

    gloo.__init__ = construct_and_report


@functools.cache
def _say(sentence: str) -> None:
    """Once, and not by the logger, whose records frameworks filter."""
    sys.stderr.write(f"pycoll: {sentence}\n")

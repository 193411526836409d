"""Patches torch, so that pycoll carries Gloo's groups, and NCCL's between machines. See docs/reference/torch.md.

The groups still report the backend that the program has named, by which torch and frameworks choose the tensors'
device. pycoll is imported when the first such group is created, so a process that creates none does not pay for it.
"""

import functools
import inspect
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any, NamedTuple

import torch
from torch.distributed import distributed_c10d as c10d

from . import plaintext
from .plaintext import REPLACE_GLOO, Obstacle, is_for_accelerators, is_nccl
from .state import forbids_plaintext, gloo_replaced_by, is_on_one_host, keeps_gloo, keeps_nccl, secured_by

_CLASSES = ("ProcessGroupGloo", "ProcessGroupNCCL", "ProcessGroupNCCL2", "ProcessGroupNCCLLazy")
#: Whether torch is making a group that has been checked, and is left to torch's own backends.
_is_checked = ContextVar("is_checked", default=False)


class InPlaceOf(NamedTuple):
    """What pycoll's backend gets as its options when it takes the place of another, such as "gloo" or "nccl"."""

    backend: str


def install(load_backend: Callable[[], Any]) -> None:
    """Patches torch's factory of process groups to create pycoll's groups in place of Gloo's and NCCL's. Call it once.

    It also patches those backends' constructors, to report or refuse groups that bypass the factory.
    """
    if hasattr(c10d, "_new_process_group_helper"):
        make = c10d._new_process_group_helper

        @functools.wraps(make)
        def make_replaced(*given: Any, **named: Any) -> Any:
            call = inspect.signature(make).bind(*given, **named)
            if gloo_replaced_by() and {"backend", "group_rank"} <= call.arguments.keys():
                with without_splitting() if _replaced_in_world() else nullcontext():
                    return _make_group(make, call, load_backend)
            return make(*given, **named)

        c10d._new_process_group_helper = make_replaced
    for kind in {getattr(c10d, name) for name in _CLASSES if hasattr(c10d, name)}:
        _patch_constructor(kind)


def is_supported() -> bool:
    """Returns whether torch's factory of process groups has the arguments and tables that the replacement needs."""
    parameters = inspect.signature(c10d._new_process_group_helper).parameters
    has_tables = hasattr(c10d._world, "pg_map") and hasattr(c10d._world, "pg_backend_config")
    needed = {"group_size", "group_rank", "global_ranks_in_group", "backend", "store", "group_name", "backend_options"}
    return has_tables and needed | {"timeout", "device_id"} <= parameters.keys()


@contextmanager
def without_splitting() -> Iterator[None]:
    """Hides the default group's device, with which torch would split a new group off that group's NCCL communicator."""
    world = c10d._get_default_group()
    device, world.bound_device_id = world.bound_device_id, None
    try:
        yield
    finally:
        world.bound_device_id = device


def _replaced_in_world() -> str:
    """Returns the backend whose place pycoll has taken in the default group, or ""."""
    return getattr(c10d._world.default_pg, "replaces", "")


def _make_group(make: Callable[..., Any], call: inspect.BoundArguments, load_backend: Callable[[], Any]) -> Any:
    arguments, world = call.arguments, c10d._world.default_pg
    asked, is_first = arguments["backend"], arguments["group_rank"] == 0
    names = set(c10d.BackendConfig(asked).get_device_backend_map().values())
    if "gloo" in names and keeps_gloo():  # Only a secure job comes here then.
        plaintext.refuse("Gloo", f"{REPLACE_GLOO} is off", "unset it")
    if nccl := next(filter(is_nccl, names), ""):
        if not arguments.get("device_id") and (device := getattr(world, "device_id", None)):
            arguments["device_id"] = device
        if not keeps_nccl():
            if _must_replace_nccl(nccl, names, arguments, load_backend):
                return _make_replacement(make, call, nccl)
            if is_first:
                plaintext.report_one_machine(names)
            return _make_unchanged(make, call)
    if "gloo" not in names or _needs_torchs_group(names - {"gloo"}, arguments):
        plaintext.check_other_backends(asked, names, is_first=is_first)
        return _make_unchanged(make, call)
    if obstacle := _obstacle_in_call(arguments) or _obstacle_in_gloo() or _obstacle_to_loading(load_backend):
        plaintext.check_gloo_fallback(obstacle, is_first=is_first)
        return _make_unchanged(make, call)
    return _make_replacement(make, call, "gloo")


def _make_replacement(make: Callable[..., Any], call: inspect.BoundArguments, replaced: str) -> Any:
    """Creates a group in which pycoll takes the place of Gloo and of the backend `replaced`."""
    asked = call.arguments["backend"]
    config = c10d.BackendConfig(asked)
    backends = config.get_device_backend_map()
    others = [f"{device}:{name}" for device, name in backends.items() if name not in ("gloo", "pycoll", replaced)]
    # torch stops at the first backend that is a whole group, as pycoll's is, which then makes the others itself.
    mixed = [f"{device}:pycoll" for device, name in backends.items() if name in ("gloo", "pycoll", replaced)] + others
    call.arguments.update(backend=",".join(mixed) if others else "pycoll", backend_options=InPlaceOf(replaced))
    known = list(c10d._world.pg_map)
    group, store = make(*call.args, **call.kwargs)
    if store is not None and group not in known:  # Else this rank is no member, or a tag has named an earlier group.
        c10d._world.pg_map[group] = asked, store
        c10d._world.pg_backend_config[group] = str(config)
        if group.rank() == 0 and plaintext.is_replace_gloo_set() and _replaced_in_world() != replaced:
            title = plaintext.title_of(replaced)
            plaintext.print_once(f"{REPLACE_GLOO} is on: {title}'s process groups run over pycoll")
    return group, store


def _make_unchanged(make: Callable[..., Any], call: inspect.BoundArguments) -> Any:
    token = _is_checked.set(True)  # With TORCH_DISTRIBUTED_DEBUG, even NCCL's groups compare their calls over Gloo.
    try:
        return make(*call.args, **call.kwargs)
    finally:
        _is_checked.reset(token)


def _must_replace_nccl(nccl: str, names: set[str], arguments: dict[str, Any], load_backend: Callable[[], Any]) -> bool:
    """Returns whether this rank's new group spans machines. It may be collective over that group.

    Raises InvalidArgument if the group may span machines, and pycoll cannot carry it.
    """
    members, world = arguments.get("global_ranks_in_group"), c10d._world.default_pg
    if (members and world.rank() not in members) or _is_known_on_one_machine(arguments):
        return False
    if obstacle := _obstacle_in_call(arguments) or _obstacle_to_loading(load_backend):
        plaintext.refuse_nccl(obstacle)
    from pycoll.torch.machines import spans_machines

    rank, size, name = arguments["group_rank"], arguments["group_size"], arguments["group_name"]
    if not spans_machines(arguments["store"], rank, size, name, arguments["timeout"], members or (), nccl):
        return False
    if others := names - {nccl, "gloo", "pycoll"}:
        plaintext.refuse_nccl(Obstacle(f'it also has the backend "{others.pop()}"', "give that a group of its own"))
    return True


def _is_known_on_one_machine(arguments: dict[str, Any]) -> bool:
    size, world = arguments.get("group_size"), c10d._world.default_pg
    if size == 1:
        return True
    if not arguments.get("global_ranks_in_group"):  # Beside a default group, it is one with processes of another job.
        return world is None and is_on_one_host(size)
    has_stayed_on_nccl = ":nccl" in c10d._world.pg_backend_config.get(world, "") and not _replaced_in_world()
    return has_stayed_on_nccl or is_on_one_host(world.size())


def _needs_torchs_group(others: set[str], arguments: dict[str, Any]) -> bool:
    """Returns whether the group's backends besides Gloo, `others`, need a process group of torch's own class.

    Only there does torch batch messages, split groups and connect eagerly for an accelerator's backend.
    """
    has_options = arguments.get("backend_options") or arguments.get("device_id")
    return bool(any(map(is_for_accelerators, others)) or (others and has_options))


def _obstacle_in_call(arguments: dict[str, Any]) -> Obstacle | None:
    if getattr(c10d, "_use_torchcomms_enabled", bool)():
        return Obstacle("torchcomms creates it", "turn torchcomms off")
    if arguments.get("enable_reconfigure"):
        return Obstacle("it is reconfigurable", 'pass backend="pycoll"')
    return None


def _obstacle_in_gloo() -> Obstacle | None:
    transport = os.environ.get("GLOO_DEVICE_TRANSPORT", "").strip().upper()
    if plaintext.gloo_has_tls() and not secured_by():
        return Obstacle("GLOO_DEVICE_TRANSPORT asks for TLS", "unset it for pycoll's own TLS")
    if transport not in ("", "TCP", "UV", "TCP_TLS"):
        return Obstacle(f"pycoll does not support GLOO_DEVICE_TRANSPORT={transport}", "unset it")
    return None


def _obstacle_to_loading(load_backend: Callable[[], object]) -> Obstacle | None:
    try:
        load_backend()
    except Exception as error:  # A torch that is too old, or has changed, may raise anything.
        reason = f"pycoll's backend does not load with torch {torch.__version__} ({error})"
        return Obstacle(reason, "run `pycoll doctor`", is_chosen=False)
    return None if is_supported() else _unsupported_torch_obstacle()


def _unsupported_torch_obstacle() -> Obstacle:
    reason = f"torch {torch.__version__} creates it in a way that pycoll does not support"
    return Obstacle(reason, 'pass backend="pycoll"', is_chosen=False)


def _patch_constructor(kind: Any) -> None:
    construct = kind.__init__

    def construct_if_allowed(self: Any, *given: Any, **named: Any) -> None:
        if not _is_checked.get() and gloo_replaced_by():
            module = sys._getframe(1).f_globals.get("__name__")
            direct = Obstacle(
                f"{module} constructs a {kind.__name__} itself", "use init_process_group() or new_group()"
            )
            obstacle = _unsupported_torch_obstacle() if module == c10d.__name__ else direct
            if kind.__name__ == "ProcessGroupGloo":
                rank = given[1] if len(given) > 1 else named.get("rank")
                plaintext.check_gloo_fallback(obstacle, is_first=rank == 0)
            elif forbids_plaintext():
                plaintext.refuse_nccl(obstacle)
        construct(self, *given, **named)

    kind.__init__ = construct_if_allowed

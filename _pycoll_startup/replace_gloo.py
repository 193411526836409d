"""Patches torch, so that process groups that would use Gloo use pycoll instead. See docs/reference/torch.md.

The groups still report their backend as "gloo", which torch and frameworks read as "tensors are on the CPU". pycoll is
imported when the first such group is created, so a process that creates none does not pay for the import.
"""

import functools
import inspect
import os
import sys
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, NamedTuple, NoReturn

import torch
from torch.distributed import distributed_c10d as c10d

from .state import gloo_replaced_by, keeps_gloo, secured_by, wants_encryption

#: What pycoll's backend gets as its options when it takes Gloo's place.
IN_PLACE_OF_GLOO = object()
_VARIABLE = "PYCOLL_REPLACE_GLOO"
#: torch batches messages, splits groups and connects eagerly for these only in a process group of its own class.
_ACCELERATOR_BACKENDS = {"nccl", "xccl", "ucc"}
#: A user who starts a job with an MPI launcher has chosen to trust its network.
_MPI_VARIABLES = {"OMPI_COMM_WORLD_SIZE", "PMI_RANK", "PMIX_RANK"}
#: Whether torch is making a group that may use Gloo: one with a backend that the user chose, or that stays on Gloo.
_allows_gloo = ContextVar("allows_gloo", default=False)


class _Obstacle(NamedTuple):
    """The reason why a process group must stay on Gloo, and the remedy.

    is_chosen: the program or its user chose a setting that needs Gloo. False if pycoll failed to replace Gloo.
    """

    reason: str
    remedy: str
    is_chosen: bool = True


def install(load_backend: Callable[[], object]) -> None:
    """Patches torch's factory of process groups to create pycoll's groups in place of Gloo's. Call it once.

    It also patches ProcessGroupGloo's constructor, to report or refuse Gloo groups that bypass the factory.
    """
    if hasattr(c10d, "_new_process_group_helper"):
        make = c10d._new_process_group_helper

        @functools.wraps(make)
        def make_replaced(*given: Any, **named: Any) -> Any:
            call = inspect.signature(make).bind(*given, **named)
            if gloo_replaced_by() and {"backend", "group_rank"} <= call.arguments.keys():
                return _make_group(make, call, load_backend)
            return make(*given, **named)

        c10d._new_process_group_helper = make_replaced
    if c10d.is_gloo_available():
        _patch_constructor(c10d.ProcessGroupGloo)


def is_supported() -> bool:
    """Returns whether torch's factory of process groups has the arguments and tables that the replacement needs."""
    parameters = inspect.signature(c10d._new_process_group_helper).parameters
    has_tables = hasattr(c10d._world, "pg_map") and hasattr(c10d._world, "pg_backend_config")
    return has_tables and {"backend", "backend_options", "group_rank"} <= parameters.keys()


def refuse_earlier_groups() -> None:
    """Raises InvalidArgument if a Gloo process group exists already.

    A secure job (PYCOLL_SECURE or PYCOLL_IDENTITY is set) calls this before install().
    """
    if any("gloo" in config for config in getattr(c10d._world, "pg_backend_config", {}).values()):
        variable = secured_by()
        _refuse_plaintext(
            "Gloo", f"{variable} was set after torch was imported", f"set {variable} before Python starts"
        )


def report_groups() -> None:
    """Makes rank 0 of each existing or future Gloo group warn that its traffic is not encrypted.

    Call it once, in a process that does not replace Gloo.
    """
    if not c10d.is_gloo_available() or _gloo_has_tls():
        return
    line = f"the traffic of Gloo is not encrypted; {_VARIABLE}=1 encrypts it, and {_VARIABLE}=0 accepts plaintext"
    configs = getattr(c10d._world, "pg_backend_config", {})
    if any("gloo" in config and group.rank() == 0 for group, config in list(configs.items())):
        _print_once(line)
    construct = c10d.ProcessGroupGloo.__init__

    def construct_and_report(self: Any, *given: Any, **named: Any) -> None:
        construct(self, *given, **named)
        if self.rank() == 0 and not keeps_gloo():
            _print_once(line)

    c10d.ProcessGroupGloo.__init__ = construct_and_report


def _make_group(make: Callable[..., Any], call: inspect.BoundArguments, load_backend: Callable[[], object]) -> Any:
    asked, is_first = call.arguments["backend"], call.arguments["group_rank"] == 0
    config = c10d.BackendConfig(asked)
    backends = config.get_device_backend_map()
    others = set(backends.values()) - {"gloo"}
    if "gloo" in backends.values() and keeps_gloo():  # Only a secure job comes here then.
        _refuse_plaintext("Gloo", f"{_VARIABLE} is off", "unset it")
    if "gloo" not in backends.values() or _needs_torchs_group(others, call.arguments):
        _check_other_backends(asked, set(backends.values()), is_first=is_first)
        return _make_group_unchanged(make, call)
    if obstacle := _find_obstacle(call.arguments) or _obstacle_to_loading(load_backend):
        _check_gloo_fallback(obstacle, is_first=is_first)
        return _make_group_unchanged(make, call)
    # torch stops at the first backend that is a whole group, as pycoll's is, which then makes the others itself.
    mixed = [f"{device}:pycoll" for device, name in backends.items() if name == "gloo"]
    mixed += [f"{device}:{name}" for device, name in backends.items() if name != "gloo"]
    call.arguments.update(backend=",".join(mixed) if others else "pycoll", backend_options=IN_PLACE_OF_GLOO)
    known = list(c10d._world.pg_map)
    group, store = make(*call.args, **call.kwargs)
    if store is not None and group not in known:  # Else this rank is no member, or a tag has named an earlier group.
        c10d._world.pg_map[group] = asked, store
        c10d._world.pg_backend_config[group] = str(config)
        world = c10d._world.default_pg
        if is_first and _is_replace_gloo_set() and "gloo" not in c10d._world.pg_backend_config.get(world, ""):
            _print_once(f"{_VARIABLE} is on: Gloo's process groups run over pycoll")
    return group, store


def _make_group_unchanged(make: Callable[..., Any], call: inspect.BoundArguments) -> Any:
    token = _allows_gloo.set(True)  # With TORCH_DISTRIBUTED_DEBUG, even NCCL's groups compare their calls over Gloo.
    try:
        return make(*call.args, **call.kwargs)
    finally:
        _allows_gloo.reset(token)


def _needs_torchs_group(others: set[str], arguments: dict[str, Any]) -> bool:
    """Returns whether the group's backends besides Gloo, `others`, need a process group of torch's own class."""
    return bool(
        others & _ACCELERATOR_BACKENDS or (others and (arguments.get("backend_options") or arguments.get("device_id")))
    )


def _check_other_backends(asked: str, names: set[str], *, is_first: bool) -> None:
    """Checks the backends of a process group that pycoll does not replace, and warns of unencrypted ones.

    If the job wants encryption, an unencrypted backend is allowed only if the program has named it. One that torch has
    chosen by default raises InvalidArgument, unless an MPI launcher started the job and neither PYCOLL_SECURE nor
    PYCOLL_IDENTITY asks for a secure job.
    """
    plain = sorted(names & {"gloo", "mpi", *_ACCELERATOR_BACKENDS})
    if wants_encryption() and set(plain) - {"gloo"}:
        backends = " and ".join("Gloo" if name == "gloo" else name.upper() for name in plain)
        by_mpi = os.environ.keys() & _MPI_VARIABLES and not secured_by()
        if asked == c10d.Backend.UNDEFINED and not by_mpi:
            remedy = f'pass backend="pycoll" to init_process_group() to encrypt it, or "{plain[-1]}" to accept that'
            _refuse_plaintext(backends, "torch chooses that for this machine's accelerator", remedy)
        if is_first:
            _print_once(f'the traffic of {backends} is not encrypted; that of the backend "pycoll" would be')
    elif "gloo" in names:
        reason = f'it is "{asked}", whose other backend needs a group of torch\'s own class'
        _check_gloo_fallback(_Obstacle(reason, 'new_group(backend="gloo") would run over pycoll'), is_first=is_first)


def _find_obstacle(arguments: dict[str, Any]) -> _Obstacle | None:
    if getattr(c10d, "_use_torchcomms_enabled", bool)():
        return _Obstacle("torchcomms creates it", "turn torchcomms off")
    if arguments.get("enable_reconfigure"):
        return _Obstacle("it is reconfigurable", 'pass backend="pycoll"')
    transport = os.environ.get("GLOO_DEVICE_TRANSPORT", "").strip().upper()
    if _gloo_has_tls() and not secured_by():
        remedy = "unset it for pycoll's own TLS"
        return _Obstacle("GLOO_DEVICE_TRANSPORT asks for TLS", remedy)
    if transport not in ("", "TCP", "UV", "TCP_TLS"):
        return _Obstacle(f"pycoll does not support GLOO_DEVICE_TRANSPORT={transport}", "unset it")
    return None


def _obstacle_to_loading(load_backend: Callable[[], object]) -> _Obstacle | None:
    try:
        load_backend()
    except Exception as error:  # A torch that is too old, or has changed, may raise anything.
        reason = f"pycoll's backend does not load with torch {torch.__version__} ({error})"
        return _Obstacle(reason, "run `pycoll doctor`", is_chosen=False)
    return None if is_supported() else _unsupported_torch_obstacle()


def _unsupported_torch_obstacle() -> _Obstacle:
    reason = f"torch {torch.__version__} creates it in a way that pycoll does not support"
    return _Obstacle(reason, 'pass backend="pycoll"', is_chosen=False)


def _patch_constructor(gloo: Any) -> None:
    construct = gloo.__init__

    def construct_if_allowed(self: Any, *given: Any, **named: Any) -> None:
        if _allows_gloo.get() or not gloo_replaced_by():
            return construct(self, *given, **named)
        module = sys._getframe(1).f_globals.get("__name__")
        direct = _Obstacle(f"{module} constructs a ProcessGroupGloo itself", "use init_process_group() or new_group()")
        rank = given[1] if len(given) > 1 else named.get("rank")
        _check_gloo_fallback(_unsupported_torch_obstacle() if module == c10d.__name__ else direct, is_first=rank == 0)
        return construct(self, *given, **named)

    gloo.__init__ = construct_if_allowed


def _check_gloo_fallback(obstacle: _Obstacle, *, is_first: bool) -> None:
    """Checks that a process group may stay on Gloo, and prints the reason if the user would not expect it to stay.

    Raises InvalidArgument in a secure job (PYCOLL_SECURE or PYCOLL_IDENTITY). It also raises in any other job that
    wants encryption, unless the obstacle is the user's own choice.
    """
    if secured_by():
        _refuse_plaintext("Gloo", obstacle.reason, obstacle.remedy)
    if wants_encryption() and not obstacle.is_chosen:
        _refuse_plaintext("Gloo", obstacle.reason, f"{obstacle.remedy}, or accept that with {_VARIABLE}=0")
    is_plaintext = wants_encryption() and not _gloo_has_tls()
    if is_first and (_is_replace_gloo_set() or is_plaintext or not obstacle.is_chosen):
        suffix = " without encryption" * is_plaintext
        _print_once(f"a process group stays on Gloo{suffix}, since {obstacle.reason}; {obstacle.remedy}")


def _gloo_has_tls() -> bool:
    return os.environ.get("GLOO_DEVICE_TRANSPORT", "").strip().upper() == "TCP_TLS"


def _refuse_plaintext(backend: str, reason: str, remedy: str) -> NoReturn:
    from pycoll.errors import InvalidArgument

    job = "secure job" if secured_by() else "job"
    raise InvalidArgument(f"{backend} would carry a process group of this {job} in plaintext, since {reason}; {remedy}")


def _is_replace_gloo_set() -> bool:
    return bool(os.environ.get(_VARIABLE, "").strip())


@functools.cache
def _print_once(sentence: str) -> None:
    """Writes a line to stderr once. It bypasses the logger, whose records frameworks filter."""
    sys.stderr.write(f"pycoll: {sentence}\n")

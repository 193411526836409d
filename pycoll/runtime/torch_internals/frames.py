"""Inspects the Python call stack for information that torch does not pass to a backend."""

import sys
from types import FrameType
from typing import Any

from torch.distributed import distributed_c10d as c10d

from . import warn_unsupported

_C10D_GLOBALS = vars(c10d)


def torch_caller(depth: int) -> str:
    """Returns the name of the torch.distributed function `depth` frames above the caller; "" if that frame is not
    torch's."""
    try:
        frame = sys._getframe(depth + 1)
    except ValueError:  # The caller is a C++ thread.
        return ""
    return frame.f_code.co_name if frame.f_globals is _C10D_GLOBALS else ""


def _destroying_frame() -> FrameType | None:
    frame = sys._getframe().f_back
    while frame is not None and not (
        frame.f_globals is _C10D_GLOBALS and frame.f_code.co_name == "destroy_process_group"
    ):
        frame = frame.f_back
    return frame


def called_by_destroy() -> bool:
    """Whether this thread is in torch's destroy_process_group()."""
    return _destroying_frame() is not None


def destroy_interrupts_call() -> bool:
    """Whether destroy_process_group() runs inside one of pycoll's calls, as it does in a signal handler."""
    frame = _destroying_frame()
    while frame is not None and not frame.f_globals.get("__name__", "").startswith("pycoll."):
        frame = frame.f_back
    return frame is not None


def called_by_sharded_tensor() -> bool:
    """Whether the caller was called by torch's ShardedTensor."""
    frame = sys._getframe(1).f_back
    return frame is not None and frame.f_globals.get("__name__", "").startswith("torch.distributed._shard.")


def called_by_flight_recorder() -> bool:
    """Whether torch called the caller in order to decide if a new process group gets torch's flight recorder."""
    return torch_caller(2) == "_maybe_attach_flight_recorder"


def messages_in_batch() -> int:
    """Returns the number of sends and receives in the batch_isend_irecv() running on this thread, or 0 if none is."""
    frame = sys._getframe().f_back
    while frame is not None and not (frame.f_globals is _C10D_GLOBALS and frame.f_code.co_name == "batch_isend_irecv"):
        frame = frame.f_back
    return len(frame.f_locals[frame.f_code.co_varnames[0]]) if frame is not None else 0


def named_backends() -> dict[str, str]:
    """Returns the backend name for each device type of the process group that torch is creating on this thread."""
    config = _variable_of_factory("backend_config")
    if config is None:
        warn_unsupported("read a new group's backends", "pycoll will handle the tensors of all devices")
        return {}
    return dict(config.get_device_backend_map())


def group_in_making() -> Any:
    """Returns the group of its own class that torch is creating on this thread, or None.

    It has the script's device_id as its bound device, and the backends that were named before pycoll's.
    """
    return _variable_of_factory("pg")


def _variable_of_factory(name: str) -> Any:
    frame = sys._getframe().f_back
    while frame is not None and frame.f_code.co_name != "_new_process_group_helper":
        frame = frame.f_back
    return frame.f_locals.get(name) if frame is not None else None

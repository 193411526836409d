"""Tells the calls of torch.distributed.checkpoint from a script's own, since it has no hook for per-rank state."""

from __future__ import annotations

import sys
from collections.abc import Collection
from types import FrameType

_PACKAGE = "torch.distributed.checkpoint"
_DEPTH = 12  # Subclasses, schedulers and trainers may wrap an optimizer's methods.


def is_called_by_checkpoint() -> bool:
    """Whether the calling function was called directly by the code that stages, saves or loads a checkpoint."""
    return _module(sys._getframe(1).f_back).startswith((_PACKAGE, "torch.distributed._state_dict_utils"))


def is_in_get_state_dict() -> bool:
    """Whether get_state_dict() or get_optimizer_state_dict() is asking for an optimizer's state."""
    return _frame_of("_get_optim_state_dict") is not None


def is_in_set_state_dict() -> bool:
    """Whether set_state_dict() or set_optimizer_state_dict() is loading an optimizer's state."""
    return _frame_of("_load_optim_state_dict") is not None


def is_initializing_state() -> bool:
    """Whether one of those functions is stepping an optimizer, only to make it allocate its state."""
    return _frame_of("_init_optim_state") is not None


def keys_being_loaded() -> Collection[str]:
    """The keys of the checkpoint whose loading is being planned; none at other times."""
    frame = _frame_of("set_up_planner")
    return getattr(frame and frame.f_locals.get("metadata"), "state_dict_metadata", ())


def _frame_of(function: str) -> FrameType | None:
    frame: FrameType | None = sys._getframe(1)
    for _ in range(_DEPTH):
        if frame is None:
            break
        if frame.f_code.co_name == function and _module(frame).startswith(_PACKAGE):
            return frame
        frame = frame.f_back
    return None


def _module(frame: FrameType | None) -> str:
    return frame.f_globals.get("__name__", "") if frame else ""

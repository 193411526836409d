"""Recognizes the calls that torch's get_state_dict() and set_state_dict() make to an optimizer."""

import sys
from types import FrameType
from typing import Any

_PACKAGE = "torch.distributed.checkpoint"
_MAX_FRAMES_SEARCHED = 12  # Subclasses, schedulers and trainers may wrap an optimizer's methods.


def get_state_dict_options() -> Any:
    """Returns the StateDictOptions if this thread is in torch's get_state_dict() or get_optimizer_state_dict().

    Returns None unless that call is reading an optimizer's state.
    """
    frame = _frame_of("_get_optim_state_dict")
    return frame and frame.f_locals.get("info")


def is_in_set_state_dict() -> bool:
    """Whether set_state_dict() or set_optimizer_state_dict() is loading an optimizer's state."""
    return _frame_of("_load_optim_state_dict") is not None


def is_initializing_state() -> bool:
    """Whether torch's state dict functions are stepping an optimizer, only to make it allocate its state."""
    return _frame_of("_init_optim_state") is not None


def _frame_of(function: str) -> FrameType | None:
    frame: FrameType | None = sys._getframe(1)
    for _ in range(_MAX_FRAMES_SEARCHED):
        if frame is None:
            break
        if frame.f_code.co_name == function and frame.f_globals.get("__name__", "").startswith(_PACKAGE):
            return frame
        frame = frame.f_back
    return None

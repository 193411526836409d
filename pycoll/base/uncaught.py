"""Tells exit handlers whether the program is ending with an uncaught exception."""

import sys

_OUTERMOST_FRAME_NAMES = ("<module>", "_run_module_as_main")  # The code of a script, and of `python -m`.
_reported_error: BaseException | None = None


def end_with(error: BaseException) -> None:
    """Makes uncaught_exception() return `error` to exit handlers, although the program has caught and reported it."""
    global _reported_error
    _reported_error = error


def uncaught_exception() -> BaseException | None:
    """Returns the exception that has ended the main program, or None.

    pytest, notebooks and interactive prompts set sys.last_value too, for exceptions that they have handled. Such a
    traceback begins at the frame that handled it, and not at the bottom of the stack.
    """
    if _reported_error is not None:
        return _reported_error
    traceback = getattr(sys, "last_traceback", None)
    if (
        traceback is None
        or traceback.tb_frame.f_back
        or traceback.tb_frame.f_code.co_name not in _OUTERMOST_FRAME_NAMES
    ):
        return None
    was_typed = hasattr(sys, "ps1") and traceback.tb_frame.f_code.co_filename.startswith("<stdin")
    return None if was_typed or sys.flags.interactive else getattr(sys, "last_value", None)

"""The exception that ends a child of multiprocessing, which keeps it from sys.excepthook and sys.last_value."""

import sys
from collections.abc import Callable
from contextlib import suppress
from types import CodeType

_TOOLS = (4, 3)  # Python reserves the other ids of sys.monitoring for debuggers, coverage, profilers and optimizers.
_seen: Exception | None = None


def call_at_childs_end(function: Callable[[], None], priority: int) -> None:
    """Does nothing in another process. A forked child runs none of the parent's exit handlers, but its finalizers."""
    if "multiprocessing.util" in sys.modules and sys.modules["multiprocessing"].parent_process():
        sys.modules["multiprocessing.util"].Finalize(None, function, exitpriority=priority)
        _watch()


def childs_error() -> Exception | None:
    """For those functions. They run after the exception has been handled."""
    return _seen


def _being_handled() -> Exception | None:
    """A traceback begins at the frame that handles it. Others are of a parent that forked while it handled one."""
    _, raised, traceback = sys.exc_info()
    is_childs = traceback is not None and traceback.tb_frame.f_code.co_name == "_bootstrap"
    return raised if is_childs and isinstance(raised, Exception) else None


def _watch() -> None:
    """Follows only the lines of the function that handles the exception, so the program runs at its usual speed."""
    monitoring = sys.monitoring
    handler = getattr(sys.modules["multiprocessing.process"].BaseProcess, "_bootstrap", None)
    if handler is None or "pycoll" in map(monitoring.get_tool, _TOOLS):
        return
    for tool in _TOOLS:
        with suppress(ValueError):  # Another tool has this id.
            monitoring.use_tool_id(tool, "pycoll")
            monitoring.register_callback(tool, monitoring.events.LINE, _note)
            monitoring.set_local_events(tool, handler.__code__, monitoring.events.LINE)
            return


def _note(_code: CodeType, _line: int) -> None:
    global _seen
    _seen = _being_handled() or _seen

"""Captures the exception that ends a multiprocessing child, which never reaches sys.excepthook or sys.last_value."""

import sys
from collections.abc import Callable
from contextlib import suppress
from types import CodeType

# Python reserves the other ids of sys.monitoring for debuggers, coverage, profilers and optimizers.
_MONITORING_TOOL_IDS = (4, 3)
_captured_error: Exception | None = None


def call_at_childs_end(function: Callable[[], None], priority: int) -> None:
    """Registers `function` to run when this multiprocessing child ends. Does nothing in any other process.

    atexit would not do: a forked child runs multiprocessing's finalizers, but none of the parent's exit handlers.
    """
    if "multiprocessing.util" in sys.modules and sys.modules["multiprocessing"].parent_process():
        sys.modules["multiprocessing.util"].Finalize(None, function, exitpriority=priority)
        _trace_bootstrap()


def childs_error() -> Exception | None:
    """Returns the exception that ended this multiprocessing child, or None.

    Finalizers need this because they run after multiprocessing has handled the exception.
    """
    return _captured_error


def _exception_in_bootstrap() -> Exception | None:
    """Returns the exception that multiprocessing's _bootstrap() is handling, or None.

    An exception whose traceback begins at another frame is ignored: the parent was handling it when it forked.
    """
    _, raised, traceback = sys.exc_info()
    is_childs = traceback is not None and traceback.tb_frame.f_code.co_name == "_bootstrap"
    return raised if is_childs and isinstance(raised, Exception) else None


def _trace_bootstrap() -> None:
    """Installs a sys.monitoring line hook on multiprocessing's _bootstrap(), to capture the exception that it handles.

    No other function is traced, so the program runs at its usual speed.
    """
    monitoring = sys.monitoring
    handler = getattr(sys.modules["multiprocessing.process"].BaseProcess, "_bootstrap", None)
    if handler is None or "pycoll" in map(monitoring.get_tool, _MONITORING_TOOL_IDS):
        return
    for tool in _MONITORING_TOOL_IDS:
        with suppress(ValueError):  # Another tool has this id.
            monitoring.use_tool_id(tool, "pycoll")
            monitoring.register_callback(tool, monitoring.events.LINE, _on_line)
            monitoring.set_local_events(tool, handler.__code__, monitoring.events.LINE)
            return


def _on_line(_code: CodeType, _line: int) -> None:
    global _captured_error
    _captured_error = _exception_in_bootstrap() or _captured_error

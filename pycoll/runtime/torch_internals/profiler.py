"""A hook that runs when any torch profiler session ends. torch offers none for sessions that other code has started."""

import functools
from collections.abc import Callable
from typing import Any

import torch

from . import warn_unsupported


def watch_profiles(on_end: Callable[[Any], None]) -> None:
    """Patches torch's profiler to call `on_end` with each profile that has ended."""
    kind: Any = torch.autograd.profiler.profile
    original = kind.__exit__

    @functools.wraps(original)
    def exit_and_report(self: Any, *error: Any) -> Any:
        result = original(self, *error)
        if hasattr(self, "kineto_results"):
            on_end(self)
        elif getattr(self, "enabled", True):
            warn_unsupported("read the profiler's results", "timelines will lack torch's operators")
        return result

    kind.__exit__ = exit_and_report

"""Hooks into torch, if the program uses it, to learn when steps end and what its profiler has recorded."""

import os
import sys
import threading
import time
import weakref
from typing import Any

from ...base.threads import once
from . import clock
from .journal import journal

_MAX_OTHER_STEPS = 8  # steps of other optimizers in a row, after which the one that counted is taken to be out of use
_MAX_PROFILER_EVENTS = 1_000_000  # after which no further profile is joined
_step_counting_state = threading.local()
# A child counts its own optimizer's steps.
os.register_at_fork(after_in_child=lambda: vars(_step_counting_state).clear())
#: Optimizers whose steps are not the rank's.
uncounted: weakref.WeakSet[Any] = weakref.WeakSet()


def install() -> None:
    """Installs the hooks if the program has imported torch, without importing it. Idempotent."""
    if "torch.optim.optimizer" in sys.modules:
        _count_steps()
        if journal().keeps_history:
            _hook_profiler()


def note_step(optimizer: object, *_: Any) -> None:
    """Counts an optimizer's step as a training step of this rank.

    With several optimizers, only the first one's steps count, until that optimizer is no longer used.
    """
    if getattr(sys.modules["torch"].compiler, "is_compiling", bool)():
        return
    if journal().marks_steps or optimizer in uncounted:
        return
    counted = _step_counting_state.optimizer() if hasattr(_step_counting_state, "optimizer") else None
    if counted is not None and counted is not optimizer and _step_counting_state.others < _MAX_OTHER_STEPS:
        _step_counting_state.others += 1
        return
    _step_counting_state.optimizer, _step_counting_state.others = weakref.ref(optimizer), 0
    journal().step()


@once
def _count_steps() -> None:
    sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(note_step)


@once
def _hook_profiler() -> None:
    from ..torch_internals.profiler import watch_profiles  # It imports torch.

    watch_profiles(_add_ranges)


def _add_ranges(profile: Any) -> None:
    if len(journal().ranges) < _MAX_PROFILER_EVENTS:
        journal().ranges += ranges_of(profile) or []


def ranges_of(profile: Any) -> list[Any] | None:
    """Returns the events of a torch profile as [name, category, row, begin, end], with times of clock.now().

    Returns None unless `profile` is a profile that has ended.
    """
    results = getattr(getattr(profile, "profiler", profile), "kineto_results", None)
    if results is None:
        return None
    shift = clock.now() - time.time_ns()
    ranges = []
    for event in results.events():
        if event.is_async() or event.name().startswith("pycoll:") or not hasattr(event, "start_ns"):
            continue  # Asynchronous events nest in no row, the core has pycoll's, and an old torch lacks the times.
        if event.device_type().name == "CPU":
            category = "user_annotation" if event.is_user_annotation() else "cpu_op"
            row = f"thread {event.start_thread_id()}"
        else:
            category, row = "kernel", f"device {event.device_index()} stream {event.device_resource_id()}"
        begin = event.start_ns() + shift
        ranges.append([event.name(), category, row, begin, begin + event.duration_ns()])
    return ranges

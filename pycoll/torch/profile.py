"""Shows an operation in torch's profiler, with its name, its tensors' shapes, and the time until it has ended."""

from collections.abc import Callable, Sequence

import torch

from .work import Work

#: Returns whether a profiler is recording this thread.
watched: Callable[[], bool] = torch.autograd._profiler_enabled


def enter(name: str, tensors: Sequence[torch.Tensor]) -> torch.ScriptObject:
    """Begins a profiler range for an operation, and returns its handle. The operation must start right afterwards."""
    return torch.autograd._record_function_with_args_enter(f"pycoll:{name}", *tensors)


def leave_with(work: Work, mark: torch.ScriptObject) -> None:
    """Ends the profiler range `mark` when `work` has ended.

    work.wait() also waits for the range to end, so the profile is complete once it returns.
    """
    ended: torch.futures.Future[None] = torch.futures.Future()
    work.ranges += (torch.ops.profiler._call_end_callbacks_on_jit_fut._RecordFunction(mark, ended),)
    # Another thread ends the range even if the operation is done, or torch would take it for synchronous.
    work.complete(ended)

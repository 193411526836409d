"""Shows an operation in torch's profiler, with its name, its tensors' shapes, and the time until it has ended."""

from collections.abc import Callable, Sequence

import torch

from .work import Work

#: Returns whether a profiler is recording this thread.
watched: Callable[[], bool] = torch.autograd._profiler_enabled


def enter(name: str, tensors: Sequence[torch.Tensor]) -> torch.ScriptObject:
    """Begins the range of an operation, which must follow at once."""
    return torch.autograd._record_function_with_args_enter(f"pycoll:{name}", *tensors)


def leave_with(work: Work, mark: torch.ScriptObject) -> None:
    """Ends the range when the operation has ended. work.wait() waits for that, so the profile is complete after it."""
    ended: torch.futures.Future[None] = torch.futures.Future()
    work.ranges += (torch.ops.profiler._call_end_callbacks_on_jit_fut._RecordFunction(mark, ended),)
    # Another thread ends the range even if the operation is done, or torch would take it for synchronous.
    work.complete(ended)

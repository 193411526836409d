"""A hook on Module.zero_grad(). Without it, a call leaves no trace on parameters that have no gradient."""

import functools
from collections.abc import Callable

import torch

from ...base.threads import once
from .dynamo import not_traced


@once
def watch_zero_grad(note: Callable[[torch.nn.Module, bool], None]) -> None:
    """Patches Module.zero_grad() to call `note` afterwards, with the module and set_to_none."""
    original = torch.nn.Module.zero_grad

    @not_traced
    @functools.wraps(original)
    def zero_grad(self: torch.nn.Module, set_to_none: bool = True) -> None:
        original(self, set_to_none)
        note(self, set_to_none)

    torch.nn.Module.zero_grad = zero_grad  # type: ignore[method-assign]

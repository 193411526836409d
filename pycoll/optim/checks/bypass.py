"""Raises an error if a script changes weights but never calls the pycoll optimizer's step(), so ranks train alone."""

import weakref
from collections.abc import Sequence

import torch

from ...errors import Error
from ...runtime.torch_internals.ddp import remove_hooks
from .samples import sample_of

# These count backward passes since the last step. A check at each pass would make accumulation wait for a GPU.
_CHECK_AT_PASSES = (4, 8, 16)


class BypassWatch:
    """Detects weights that keep changing between backward passes while the pycoll optimizer's step() is not called.

    Step hooks on the wrapped optimizer would miss some updates: SAM's second_step(), for example, calls none. Both the
    first and the last parameter must change, since a forward pass may change some, as an embedding with max_norm does.
    """

    def __init__(self, caller: str, parameters: Sequence[torch.Tensor]) -> None:
        self._caller, self._pass_count, self._is_stepping = caller, 0, False
        self._samples: list[torch.Tensor] = []
        watched = [*parameters[:1], *parameters[-1:]]
        self._watched_parameters = [weakref.ref(parameter) for parameter in watched]
        on_pass = weakref.WeakMethod(self._on_pass)

        def hook(_: torch.Tensor) -> None:
            if live := on_pass():
                live()

        handles = [parameter.register_post_accumulate_grad_hook(hook) for parameter in watched[-1:]]
        self.close = weakref.finalize(self, remove_hooks, handles)

    def begin_step(self) -> None:
        """Suspends the check, because a closure may run many passes, between which the optimizer changes weights."""
        self._is_stepping = True

    def end_step(self) -> None:
        """Resumes the check and restarts the count of backward passes, since the ranks have communicated."""
        self._pass_count, self._is_stepping = 0, False

    def note_average(self) -> None:
        """Restarts the count of backward passes, since gradients have been averaged.

        The script may then step the wrapped optimizer itself.
        """
        self._pass_count = 0

    def _on_pass(self) -> None:
        self._pass_count += 1
        if self._is_stepping or self._pass_count not in _CHECK_AT_PASSES:
            return
        before, self._samples = (
            self._samples,
            [sample_of(p) for ref in self._watched_parameters if (p := ref()) is not None],
        )
        if self._pass_count == _CHECK_AT_PASSES[0]:
            return
        pairs = list(zip(before, self._samples, strict=False))
        if not pairs or any(torch.equal(old.to(new), new) for old, new in pairs):
            self._pass_count = _CHECK_AT_PASSES[-1]
        elif self._pass_count == _CHECK_AT_PASSES[-1]:
            raise Error(
                f"{self._caller}: the weights keep changing, but step() was not called in {self._pass_count} backward "
                "passes, so each rank trains alone; call its step(), not a method of the optimizer that it wraps, or "
                "close() it before training with another"
            )

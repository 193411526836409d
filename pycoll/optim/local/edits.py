"""Detects parameters that the script has replaced or frozen between two steps.

Version counters miss writes through `data`, and count a swap that was undone. So a fixed sample of each parameter is
compared instead, whose cost does not depend on the parameter's size.

A replacement, such as loaded weights, must not pass through the codec and the outer optimizer. An edit that belongs to
training must: a clamp or a mask, which takes back at most the last step, and an edit of similar size after every step.
"""

from __future__ import annotations

import math
from typing import Any

import torch

from ...messages.state_dicts import Entries
from .flat import Flat
from .shards import local

_SAMPLES = 128
_SHORT_FREEZES = 3  # After so many, a parameter is taken to be trained in turns, as those of a GAN are.


class EditWatch:
    """Parameters are named by their index in `flat`. shared: global parameters, if any. round_length: in steps."""

    def __init__(self, flat: Flat, shared: torch.Tensor | None, round_length: int) -> None:
        self._flat, self._shared, self._round_length = flat, shared, round_length
        self._indices = [_spread(shape.numel()).to(flat.device) for shape in flat.shapes]
        self._is_large = torch.tensor([shape.numel() >= 8 for shape in flat.shapes], device="cpu")
        self._seen = self._sample(flat.tensors())
        self._dtypes = [parameter.dtype for parameter in flat.parameters]
        count = len(flat.parameters)
        self._moved = self._seen.new_zeros(count)  # These are norms over the sample: of the last step,
        self._edits = self._seen.new_zeros(3, count)  # and of the edits before the last three steps.
        self._frozen_steps, self._freezes = [0] * count, [0] * count
        self._has_stepped = False
        self._saved_edit: torch.Tensor | None = None  # It is set from load_state_dict() to the next step.

    @property
    def was_edited(self) -> bool:
        """Whether anything was changed before the present step."""
        return bool(self._edits[0].any())

    def replaced(self, frozen: set[int]) -> set[int]:
        """The parameters that were replaced since the last step. For `frozen` ones any change counts."""
        return self._classify(self._sample(self._flat.tensors()), frozen)

    def accept(self, frozen: set[int], *, is_step: bool) -> set[int]:
        """Returns replaced(), and takes the parameters as they are from now on."""
        now = self._sample(self._flat.tensors())
        replaced = self._classify(now, frozen)
        if is_step:
            edit = _norms(now - self._seen)
            # A clamp that is left out once, as it is after synchronize(), takes back two steps the next time.
            self._moved.masked_fill_((edit > 0) | (self._edits[0] == 0) | self._moved.isinf(), 0)
            self._edits = torch.cat([edit[None], self._edits[:2]])
            self._has_stepped = True
        self._seen, self._saved_edit = now, None
        self._dtypes = [parameter.dtype for parameter in self._flat.parameters]
        return replaced

    def record(self) -> None:
        """Follows the optimizer's own writes."""
        before, self._seen = self._seen, self._sample(self._flat.tensors())
        self._moved += _norms(self._seen - before)

    def frozen(self, *, is_step: bool) -> set[int]:
        """The parameters that are frozen. In a step, this follows the inner optimizer's."""
        frozen = set()
        for i, parameter in enumerate(self._flat.parameters):
            # A gradient that was left behind lets the inner optimizer go on changing the parameter.
            rests = not parameter.requires_grad and (parameter.grad is None or self._is_unchanged(i))
            steps = self._frozen_steps[i] + 1 if rests else 0
            freezes = 0 if steps > self._round_length else self._freezes[i] + (steps == 1)
            if rests and freezes <= _SHORT_FREEZES:
                frozen.add(i)
            if is_step:
                self._frozen_steps[i], self._freezes[i] = steps, freezes
        return frozen

    def is_not_as_saved(self) -> bool:
        """Whether a state was loaded since the last step, and the model is not the one that it was saved with."""
        return self._saved_edit is not None and not torch.allclose(self._saved_edit, self._pending_edit())

    def _pending_edit(self) -> torch.Tensor:
        return _norms(self._sample(self._flat.tensors()) - self._seen)

    def _classify(self, now: torch.Tensor, frozen: set[int]) -> set[int]:
        cast = {i for i, parameter in enumerate(self._flat.parameters) if parameter.dtype != self._dtypes[i]}
        if self._shared is not None and self.is_not_as_saved():
            # The global model, or another rank's, is as near to the global parameters as the saved one was.
            shared = self._sample(self._flat.split(self._shared))
            if (now - shared).norm() <= 3 * (self._seen - shared).norm() + self._rounding().norm():
                return cast
        if self._shared is not None and not self._has_stepped:
            # The global parameters are still a whole copy, so no edit is missed.
            pairs = zip(self._flat.tensors(), self._flat.split(self._shared), strict=True)
            return cast | {i for i, (own, shared) in enumerate(pairs) if not _is_close(own, shared.to(own))}
        if torch.equal(now, self._seen):
            return cast
        edit, differs = _norms(now - self._seen), now != self._seen
        # Going back to recent weights may be a small edit too, but unlike a clamp it changes every element, once.
        is_sudden = self._is_large & (differs.sum(1) > 0.9 * _SAMPLES) & ~self._edits[:2].any(0)
        habitual = torch.minimum(4 * self._edits.median(0).values, _norms(self._seen) / 4)
        allowed = self._moved * torch.where(is_sudden, 0.01, 1.5) + habitual + self._rounding()
        changed = set(differs.any(1).nonzero().flatten().tolist())
        return cast | (changed if (edit > allowed).any() else changed & frozen)

    def _rounding(self) -> torch.Tensor:
        return _norms(self._seen) * self._seen.new_tensor([_tolerance(dtype) for dtype in self._dtypes])

    def _is_unchanged(self, i: int) -> bool:
        return torch.equal(self._take(local(self._flat.parameters[i]), i).to(self._seen), self._seen[i])

    def _sample(self, tensors: list[torch.Tensor]) -> torch.Tensor:
        """A row for each parameter, on the host. It is finite, so that a recovery from NaN is an edit as any other."""
        rows = [self._take(tensor, i).to(self._flat.device, self._flat.dtype) for i, tensor in enumerate(tensors)]
        return torch.stack(rows).cpu().nan_to_num_(0.0).clamp_(-1e15, 1e15)

    def _take(self, tensor: torch.Tensor, i: int) -> torch.Tensor:
        return tensor.take(self._indices[i].to(tensor.device)) if tensor.numel() else tensor.new_zeros(_SAMPLES)

    def state_dict(self) -> dict[str, Any]:
        """What lets a resumed run judge edits as this one does."""
        return {
            "sample": self._seen.clone(),
            "norms": torch.stack(
                [self._pending_edit() if self._saved_edit is None else self._saved_edit, self._moved, *self._edits]
            ),
            "frozen_steps": list(self._frozen_steps),
            "freezes": list(self._freezes),
            "has_stepped": self._has_stepped,
        }

    def check(self, saved: Entries) -> None:
        """Raises InvalidArgument for a damaged state_dict()."""
        count = len(self._seen)
        for key, shape in ("sample", (count, _SAMPLES)), ("norms", (5, count)):
            if not torch.is_tensor(got := saved.get(key)) or got.shape != shape:
                raise saved.wrong(key, f"a tensor of {list(shape)}")
        for key in "frozen_steps", "freezes":
            if len(saved.wholes(key, 2**63)) != count:
                raise saved.wrong(key, f"a list of {count} numbers")
        saved.flag("has_stepped")

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        """The model may be loaded before or after. None stands for an older state, which any model is taken to fit."""
        self._dtypes = [parameter.dtype for parameter in self._flat.parameters]
        if state is None:
            self._moved.fill_(math.inf)
            self._has_stepped, self._saved_edit = True, None
            return
        self._seen, norms = (state[key].to(self._seen, copy=True) for key in ("sample", "norms"))
        self._saved_edit, self._moved, self._edits = norms[0], norms[1], norms[2:]
        self._frozen_steps, self._freezes = list(state["frozen_steps"]), list(state["freezes"])
        self._has_stepped = state["has_stepped"]


def _spread(count: int) -> torch.Tensor:
    """Indices that cover rows and columns evenly: their stride is the golden section, and coprime to any row length."""
    stride = int(count * (math.sqrt(5) - 1) / 2)
    while math.gcd(stride, count) != 1:
        stride += 1
    return torch.arange(_SAMPLES, device="cpu") * stride % max(count, 1)


def _tolerance(dtype: torch.dtype) -> float:
    """The relative error of an edit that was undone by arithmetic, as SAM and schedule-free optimizers do."""
    return max(torch.finfo(dtype).eps, 1e-6)


def _is_close(got: torch.Tensor, wanted: torch.Tensor) -> bool:
    if torch.equal(got, wanted):
        return True
    limit = _tolerance(got.dtype) * torch.maximum(wanted.max(), -wanted.min())
    return bool((got - wanted).abs_().max() <= limit)


def _norms(rows: torch.Tensor) -> torch.Tensor:
    return torch.linalg.vector_norm(rows, dim=1)

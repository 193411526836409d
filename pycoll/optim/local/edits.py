"""Detects parameters that the script has replaced or frozen between two steps.

Torch's version counters miss writes through `data`, and count a swap that was undone. So a fixed sample of each
parameter's elements is compared instead, at a cost that does not depend on the parameter's size. The counters only say
where to search for an edit of a few rows, which the sample misses. An exact comparison would need another copy of the
model. In the first step the global (last synchronized) parameters are still such a copy, so it compares all elements.

A replacement, such as loaded weights, must not pass through the codec and the outer optimizer. An edit that belongs to
training must pass through them. Such edits are a clamp or a mask, which takes back at most the last step, and an edit
of similar size after every step.

On a GPU, reading a sample at once would make the host wait in every step. So unless the counters show a new write, a
step may leave its sample to the next one. A replacement through `data` is then found one step late, as if the script
had loaded the weights that the step has made of it.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from ...training.state.host_copy import HostCopy
from ...training.state.state_dicts import Entries
from ..checks.samples import SAMPLE_SIZE, SampleRows
from .flat import Flat
from .shards import is_dtensor, local

_MAX_SHORT_FREEZES = 3  # After so many, a parameter is taken to be trained in turns, as those of a GAN are.


class _Unread(NamedTuple):
    """A sample that has not been compared yet.

    frozen: for a sample from before a step, the parameters that were frozen then. None for a sample from record().
    """

    sample: HostCopy
    frozen: set[int] | None = None


class EditWatch:
    """Detects parameters that the script has replaced or frozen, and identifies them by their index in `flat`.

    shared: the global (last synchronized) parameters as a flat tensor, if there are any.
    round_length: the number of steps between synchronizations.
    """

    def __init__(self, flat: Flat, shared: torch.Tensor | None, round_length: int) -> None:
        self._flat, self._global_parameters, self._round_length = flat, shared, round_length
        self._is_sharded = any(map(is_dtensor, flat.parameters))
        self._element_counts = [shape.numel() for shape in flat.shapes]
        self._is_large = torch.tensor([shape.numel() >= 8 for shape in flat.shapes], device="cpu")
        self._rows = SampleRows(self._element_counts, flat.parameters[0].device)
        self._unread: list[_Unread] = []
        self._found_late: set[int] = set()  # These were replaced before a step that left its sample unread.
        self._may_read_late = False
        self._baseline_sample = self._read_sample()
        self._versions = flat.versions()
        self._last_written_indices: set[int] = set()  # The counters of these changed before the last step.
        self._dtypes = [parameter.dtype for parameter in flat.parameters]
        count = len(flat.parameters)
        self._last_step_norms = self._baseline_sample.new_zeros(count)  # The norms of the last step, over the sample.
        # The norms of the edits before the last three steps.
        self._recent_edit_norms = self._baseline_sample.new_zeros(3, count)
        self._frozen_steps, self._freeze_counts = [0] * count, [0] * count
        self._has_stepped = False
        self._saved_edit_norms: torch.Tensor | None = None  # It is set from load_state_dict() to the next step.

    @property
    def was_edited(self) -> bool:
        """Whether the script has changed any sampled element between the previous step and the present one."""
        return bool(self._recent_edit_norms[0].any())

    def replaced(self, frozen: set[int]) -> set[int]:
        """Returns the indices of the parameters that the script has replaced since the last step.

        frozen: the indices of frozen parameters, for which any change counts as a replacement.
        """
        return self._find_replaced(self._read_sample(), frozen) | self._indices_with_outliers(self._written_indices())

    def accept(self, frozen: set[int], *, is_step: bool, may_be_late: bool = False) -> set[int]:
        """Returns replaced(), and makes the present parameters the baseline for later calls.

        may_be_late: nothing in this step depends on the result, so on a GPU the next call may return it instead.
        """
        written, dtypes = self._written_indices(), [parameter.dtype for parameter in self._flat.parameters]
        if may_be_late and self._may_read_late and written <= self._last_written_indices and dtypes == self._dtypes:
            replaced = self.found_late()
            self._unread.append(_Unread(HostCopy(self._sample()), set(frozen)))
        else:
            now = self._read_sample()
            replaced = self._find_replaced(now, frozen) | self._indices_with_outliers(written)
            if is_step:
                self._note_edit(now)
            self._baseline_sample, self._saved_edit_norms, self._dtypes = now, None, dtypes
        if is_step:
            self._has_stepped, self._last_written_indices = True, written
            self._may_read_late = self._rows.device.type == "cuda"
        self._found_late = set()
        return replaced

    def found_late(self) -> set[int]:
        """Compares the unread samples, and returns the replaced parameters that accept() has yet to return."""
        unread, self._unread = self._unread, []
        for copy, frozen in unread:
            sample = _on_host(copy)
            if frozen is None:
                self._last_step_norms = self._last_step_norms + _norms(sample - self._baseline_sample)
            else:
                self._found_late |= self._compare(sample, frozen)
                self._note_edit(sample)
            self._baseline_sample = sample
        return self._found_late

    def _note_edit(self, now: torch.Tensor) -> None:
        """Records the size of the script's edit before a step. now: the sample from before that step."""
        if torch.equal(now, self._baseline_sample) and not self._recent_edit_norms.any():
            self._last_step_norms = torch.zeros_like(self._last_step_norms)
            return
        edit = _norms(now - self._baseline_sample)
        # A clamp that is left out once, as it is after synchronize(), takes back two steps the next time.
        self._last_step_norms = self._last_step_norms.masked_fill(
            (edit > 0) | (self._recent_edit_norms[0] == 0) | self._last_step_norms.isinf(), 0
        )
        self._recent_edit_norms = torch.cat([edit[None], self._recent_edit_norms[:2]])

    def record(self) -> None:
        """Samples the parameters after the optimizer's own writes, so that those do not count as edits."""
        self._unread.append(_Unread(HostCopy(self._sample())))
        self._versions = self._flat.versions()

    def frozen(self, *, is_step: bool) -> set[int]:
        """Returns the indices of the frozen parameters. During a step, call it after the inner optimizer's step."""
        frozen: set[int] = set()
        idle = {i: parameter for i, parameter in enumerate(self._flat.parameters) if not parameter.requires_grad}
        if not idle and not any(self._frozen_steps):
            return frozen
        # A gradient that was left behind lets the inner optimizer go on changing the parameter.
        has_gradients = any(parameter.grad is not None for parameter in idle.values())
        moves = (self._read_sample() != self._baseline_sample).any(1).tolist() if has_gradients else []
        for i in range(len(self._element_counts)):
            rests = i in idle and (idle[i].grad is None or not moves[i])
            steps = self._frozen_steps[i] + 1 if rests else 0
            freezes = 0 if steps > self._round_length else self._freeze_counts[i] + (steps == 1)
            if rests and freezes <= _MAX_SHORT_FREEZES:
                frozen.add(i)
            if is_step:
                self._frozen_steps[i], self._freeze_counts[i] = steps, freezes
        return frozen

    def is_not_as_saved(self) -> bool:
        """Whether load_state_dict() was called since the last step, but the model is not the one saved with it."""
        return self._saved_edit_norms is not None and not torch.allclose(
            self._saved_edit_norms, self._pending_edit_norms()
        )

    def _pending_edit_norms(self) -> torch.Tensor:
        return _norms(self._read_sample() - self._baseline_sample)

    def _find_replaced(self, now: torch.Tensor, frozen: set[int]) -> set[int]:
        cast = {i for i, parameter in enumerate(self._flat.parameters) if parameter.dtype != self._dtypes[i]}
        known = cast | self._found_late
        if self._global_parameters is not None and self.is_not_as_saved():
            # The global model, or another rank's, is as near to the global parameters as the saved one was.
            shared = _on_host(HostCopy(self._sample(self._flat.split(self._global_parameters))))
            if (now - shared).norm() <= 3 * (self._baseline_sample - shared).norm() + self._rounding_tolerance().norm():
                return known
        if self._global_parameters is not None and not self._has_stepped:
            # The global parameters are still a whole copy, so no edit is missed.
            pairs = zip(self._flat.tensors(), self._flat.split(self._global_parameters), strict=True)
            return known | {i for i, (own, shared) in enumerate(pairs) if not _is_close(own, shared.to(own))}
        return known | self._compare(now, frozen)

    def _compare(self, now: torch.Tensor, frozen: set[int]) -> set[int]:
        """Returns the indices of the parameters that the sample `now` shows to be replaced since the baseline."""
        if torch.equal(now, self._baseline_sample):
            return set()
        edit, differs = _norms(now - self._baseline_sample), now != self._baseline_sample
        # Going back to recent weights may be a small edit too, but unlike a clamp it changes every element, once.
        is_sudden = self._is_large & (differs.sum(1) > 0.9 * SAMPLE_SIZE) & ~self._recent_edit_norms[:2].any(0)
        habitual = torch.minimum(4 * self._recent_edit_norms.median(0).values, _norms(self._baseline_sample) / 4)
        allowed = self._last_step_norms * torch.where(is_sudden, 0.01, 1.5) + habitual + self._rounding_tolerance()
        changed = set(differs.any(1).nonzero().flatten().tolist())
        return changed if (edit > allowed).any() else changed & frozen

    def _rounding_tolerance(self) -> torch.Tensor:
        return _norms(self._baseline_sample) * self._baseline_sample.new_tensor(
            [_tolerance(dtype) for dtype in self._dtypes]
        )

    def _written_indices(self) -> set[int]:
        versions = self._flat.versions()
        return set() if versions == self._versions else {i for i, v in enumerate(versions) if v != self._versions[i]}

    def _indices_with_outliers(self, written: set[int]) -> set[int]:
        """Returns the indices in `written` whose parameter has an element far from its last synchronized value.

        The distance must far exceed both the sample's largest change since that synchronization and a typical weight.
        The search reads all elements, so it skips parameters that the script writes in every step.
        """
        indices = [i for i in written - self._last_written_indices if self._element_counts[i] > SAMPLE_SIZE]
        if not indices or self._global_parameters is None:
            return set()
        parts = self._flat.split(self._global_parameters)
        shared = _on_host(HostCopy(self._sample(parts)))
        limits = torch.maximum(
            4 * (self._baseline_sample - shared).abs().amax(1), 2 * _norms(shared) / math.sqrt(SAMPLE_SIZE)
        )
        distances = {i: (parts[i] - local(self._flat.parameters[i]).to(parts[i].device)).abs_().max() for i in indices}
        return {i for i in indices if 0 < float(limits[i]) < float(distances[i])}

    def _read_sample(self) -> torch.Tensor:
        """Compares the unread samples, and returns one of the current parameters. It waits for the device."""
        now = HostCopy(self._sample())
        self.found_late()
        return _on_host(now)

    def _sample(self, tensors: Sequence[torch.Tensor] = ()) -> torch.Tensor:
        """Returns one row of sampled elements for each tensor, by default for each parameter."""
        tensors = tensors or (self._flat.tensors() if self._is_sharded else self._flat.parameters)
        if tensors[0].device != self._rows.device:  # The script has moved the model.
            self._rows = SampleRows(self._element_counts, tensors[0].device)
        return self._rows.of(tensors).to(self._flat.dtype)

    def state_dict(self) -> dict[str, Any]:
        """Returns the state that lets a resumed run classify edits as this one does."""
        edit = self._pending_edit_norms()
        self._may_read_late = False  # The first step of a resumed run does not either.
        return {
            "sample": self._baseline_sample.clone(),
            "norms": torch.stack(
                [
                    edit if self._saved_edit_norms is None else self._saved_edit_norms,
                    self._last_step_norms,
                    *self._recent_edit_norms,
                ]
            ),
            "frozen_steps": list(self._frozen_steps),
            "freezes": list(self._freeze_counts),
            "has_stepped": self._has_stepped,
        }

    def check(self, saved: Entries) -> None:
        """Raises InvalidArgument for a damaged state_dict()."""
        count = len(self._baseline_sample)
        for key, shape in ("sample", (count, SAMPLE_SIZE)), ("norms", (5, count)):
            if not torch.is_tensor(got := saved.get(key)) or got.shape != shape:
                raise saved.wrong(key, f"a tensor of {list(shape)}")
        for key in "frozen_steps", "freezes":
            if len(saved.wholes(key, 2**63)) != count:
                raise saved.wrong(key, f"a list of {count} numbers")
        saved.flag("has_stepped")

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        """Loads a state_dict(). The model may be loaded before or after this call.

        state: None for a checkpoint that lacks it. The model that is loaded then never counts as an edit.
        """
        self._dtypes = [parameter.dtype for parameter in self._flat.parameters]
        self._unread, self._found_late, self._may_read_late = [], set(), False
        self._last_written_indices = set(range(len(self._element_counts)))  # Loading the model is no edit of rows.
        if state is None:
            self._last_step_norms = torch.full_like(self._last_step_norms, math.inf)
            self._has_stepped, self._saved_edit_norms = True, None
            return
        self._baseline_sample, norms = (state[key].to(self._baseline_sample, copy=True) for key in ("sample", "norms"))
        self._last_step_norms, self._recent_edit_norms = norms[1], norms[2:]
        # After a step of infinite norm, any model fits.
        self._saved_edit_norms = None if self._last_step_norms.isinf().all() else norms[0]
        self._frozen_steps, self._freeze_counts = list(state["frozen_steps"]), list(state["freezes"])
        self._has_stepped = state["has_stepped"]


def _on_host(samples: HostCopy) -> torch.Tensor:
    """Returns the samples on the CPU, with NaNs zeroed and huge values clamped.

    Overwriting NaN weights then counts as an edit like any other.
    """
    return samples.get().nan_to_num(0.0).clamp_(-1e15, 1e15)


def _tolerance(dtype: torch.dtype) -> float:
    """Returns the relative rounding error to allow when an edit is undone, as SAM and schedule-free optimizers do."""
    return max(torch.finfo(dtype).eps, 1e-6)


def _is_close(got: torch.Tensor, wanted: torch.Tensor) -> bool:
    if torch.equal(got, wanted):
        return True
    limit = _tolerance(got.dtype) * torch.maximum(wanted.max(), -wanted.min())
    return bool((got - wanted).abs_().max() <= limit)


def _norms(rows: torch.Tensor) -> torch.Tensor:
    return torch.linalg.vector_norm(rows, dim=1)

"""The owner of one rank's error feedback: residuals, velocities, PowerSGD's factors and step counters.

The state belongs to individual parameters, but a collective takes one array. A View packs the state of several
parameters into such arrays, and the store moves the state between views when parameters are regrouped. Nothing here
communicates.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from copy import copy
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from ... import _core
from ...codec.feedback import Feedback
from ...codec.zero_pages import clear, torch_zeros, used_parts
from ...runtime.membership.backup import ArrayBackups
from .compression import Compression

if TYPE_CHECKING:
    import torch

    from .layout import Layout

Kind = Literal["residuals", "velocities"]
Tensors = dict[Any, Any]  # by the keys of layouts; NumPy's arrays in a store of those
_StepAndFactors = tuple[int, dict[str, Any]]  # a view's step and factors


class View:
    """The error feedback state (residuals, velocities, factors) of one collective, which updates it in place.

    on_host: allocates the arrays of a FlatLayout in host memory even for GPU parameters. Untouched zeros use no memory
    there.
    """

    def __init__(self, layout: Layout, dtypes: Mapping[Kind, torch.dtype], *, on_host: bool = False) -> None:
        self.layout = layout
        self._set_arrays(
            {kind: _host_zeros(layout, dtype) if on_host else layout.zeros(dtype) for kind, dtype in dtypes.items()}
        )
        self.step = 0  # of the next collective, for buckets that count their own
        self._backup = ArrayBackups()
        self._backup_progress = self.progress

    def _set_arrays(self, arrays: dict[Kind, torch.Tensor]) -> None:
        self.arrays = arrays
        self.residual, self.velocity = arrays.get("residuals"), arrays.get("velocities")
        self.feedback = Feedback(residual=self.residual)

    def move(self, device: torch.device | None) -> None:
        """Moves the residual and velocity to `device`, or with None replaces them with zeros in host memory.

        The layout must be a FlatLayout.
        """
        factors, old = self.feedback.factors, self.arrays.items()
        self._set_arrays(
            {kind: array.to(device) if device else _host_zeros(self.layout, array.dtype) for kind, array in old}
        )
        self.feedback.factors = factors
        self.free_backup()

    @property
    def progress(self) -> _StepAndFactors:
        """The step counter and a copy of the factors: the state that a collective changes besides `arrays`."""
        return self.step, _copy_factors(self.feedback.factors)

    @progress.setter
    def progress(self, progress: _StepAndFactors) -> None:
        self.step, self.feedback.factors = progress[0], _copy_factors(progress[1])

    def load_factors(self, factors: Tensors) -> None:
        """Replaces the PowerSGD factors or rotation sketches with copies of `factors`.

        A matrix that gets none of the right shape starts again from random values.
        """
        found = (factors.get(key) for key in self.layout.keys)
        self.feedback.factors = {"q": [None if q is None else _as_numpy(q).copy() for q in found]}

    # A collective that is retried after a rank failure.

    def back_up(self) -> None:
        """Copies the state before the collective starts."""
        self._backup.keep(list(self.arrays.values()))
        self._backup_progress = self.progress

    def restore(self) -> None:
        """Returns to the state at back_up()."""
        self._backup.restore()
        self.progress = self._backup_progress

    def recycle_backup(self) -> None:
        """Discards the backup, but keeps its host memory for the next one."""
        self._backup.release()

    def free_backup(self) -> None:
        """Discards the backup and its memory."""
        self._backup = ArrayBackups()


@dataclass
class _Snapshot:
    """A copy of a store before a step. It refers to layouts, not views, so that retired views' arrays are freed."""

    views: dict[Layout, tuple[dict[Kind, torch.Tensor], _StepAndFactors]]
    unplaced: dict[Kind, Tensors]
    factors: Tensors
    dense_velocities: Tensors
    step: int


class FeedbackStore:
    """Allocates, moves, scales and rolls back the state of error feedback.

    Under a GradScaler there are two ways to use it. With begin() and commit() or rollback(), the state is unscaled
    between collectives, and a skipped step is undone exactly, which needs a copy of the state. With rescale(), the
    state stays multiplied by the loss scale, and no copy is needed.
    """

    def __init__(self, compression: Compression | None, *, is_numpy: bool = False) -> None:
        """Creates an empty store.

        is_numpy: its layouts make NumPy arrays, so it needs no torch, and cannot roll back.
        """
        self.dtypes: dict[Kind, Any] = {}
        name = "bfloat16" if compression and compression.residual == "bf16" else "float32"
        if compression and compression.feedback:
            self.dtypes["residuals"] = np.dtype(name) if is_numpy else getattr(_torch(), name)
        if compression and compression.momentum:
            self.dtypes["velocities"] = _torch().get_default_dtype()
        self.step = 0  # for users whose views share one counter
        self.clear()

    def clear(self) -> None:
        """Drops all views and all state but `step`."""
        self.views: list[View] = []
        self.dense_velocities: Tensors = {}  # of uncompressed parameters, and so the same on all ranks
        self._scale: float | torch.Tensor | None = None
        self._view_of: dict[Any, View] = {}
        self._state_without_view: dict[Kind, Tensors] = {kind: {} for kind in self.dtypes}
        self._factors: Tensors = {}  # loaded, or left by retired views
        self._snapshot: _Snapshot | None = None

    @property
    def scale(self) -> float | None:
        """The loss scale by which the state is now multiplied. If it is a GPU tensor, reading it blocks the host."""
        return None if self._scale is None else float(self._scale)

    @scale.setter
    def scale(self, scale: float | None) -> None:
        self._scale = scale

    def __contains__(self, key: object) -> bool:
        """True if the parameter has a residual."""
        return "residuals" in self.dtypes and (key in self._view_of or key in self._state_without_view["residuals"])

    # Arrangement.

    def view(self, layout: Layout, *, on_host: bool = False) -> View:
        """Returns a new View with the state of the layout's parameters. Retires older views that hold any of them."""
        for key in layout.keys:
            if key in self._view_of:
                self.retire(self._view_of[key])
        view = View(layout, self.dtypes, on_host=on_host)
        for kind, array in view.arrays.items():
            for key in layout.keys:
                if key in self._state_without_view[kind]:
                    layout.write(array, key, self._state_without_view[kind].pop(key))
        view.load_factors({key: self._factors.pop(key) for key in layout.keys if key in self._factors})
        self.views.append(view)
        self._view_of.update(dict.fromkeys(layout.keys, view))
        return view

    def retire(self, view: View) -> None:
        """Removes a view, and keeps the state of its parameters for the next view that includes them."""
        self.views.remove(view)
        for key in view.layout.keys:
            del self._view_of[key]
        for kind, array in view.arrays.items():
            self._state_without_view[kind].update(_split_by_parameter(view.layout, array))
        self._factors.update(_factors_by_key(view.layout, view.feedback.factors))

    def evict(self, keys: Iterable[Any]) -> None:
        """Retires the views that contain any of `keys`, and moves their state to host memory until a new view uses it.

        If the caller drops its references to those views first, a GPU never holds the old and the new residual at once.
        The call waits for the GPU.
        """
        for view in {id(view): view for key in keys if (view := self._view_of.get(key))}.values():
            view.arrays = {kind: array.cpu() for kind, array in view.arrays.items()}
            self.retire(view)

    def take_residuals(self, keys: Iterable[Any]) -> Tensors:
        """Removes and returns the residuals of those parameters that have one, and are in no view."""
        unplaced = self._state_without_view.get("residuals", {})
        return {key: unplaced.pop(key) for key in keys if key in unplaced}

    def dense_velocity(self, parameter: torch.Tensor) -> torch.Tensor:
        """Returns the velocity of a parameter whose gradient is not compressed. The first call allocates it."""
        from .layout import FlatLayout

        if parameter not in self.dense_velocities:
            layout = FlatLayout.without_gaps([parameter])
            self.dense_velocities[parameter] = layout.read(layout.zeros(parameter.dtype), parameter)
        return self.dense_velocities[parameter]

    def tensors(self) -> list[torch.Tensor]:
        """Returns the residuals and velocities that differ between ranks, without copying them."""
        placed = [array for view in self.views for array in view.arrays.values()]
        return [*placed, *(tensor for each in self._state_without_view.values() for tensor in each.values())]

    def residual_norm(self, view: View, dtype: torch.dtype) -> float:
        """Returns the Euclidean norm of the view's residual without the loss scale, computed in `dtype`."""
        norm = 0.0 if view.residual is None else float(_torch().linalg.vector_norm(view.residual, dtype=dtype))
        return norm / (self.scale or 1.0)

    # Checkpoints.

    def save_unscaled(self) -> Tensors:
        """Returns copies of the residuals in host memory, without the loss scale."""
        scale = self.scale
        if scale is None or math.frexp(scale)[0] == 0.5:
            saved = self.save("residuals")
            return saved if scale is None else {key: residual.div_(scale) for key, residual in saved.items()}
        # Only a power of two divides exactly. So this run rounds as one that resumes will.
        self.rescale(None)
        saved = self.save("residuals")
        self.rescale(scale)
        return saved

    def save(self, kind: Kind) -> Tensors:
        """Returns copies of the residuals or the velocities in host memory, in the shapes of the parameters."""
        if kind not in self.dtypes:
            return {}
        saved = {key: _host_copy(tensor) for key, tensor in self._state_without_view[kind].items()}
        for key, view in self._view_of.items():
            saved[key] = _host_copy(view.layout.read(view.arrays[kind], key))
        return saved

    def load(self, kind: Kind, saved: Tensors) -> None:
        """Replaces all residuals or all velocities with `saved`. Parameters that it lacks get zeros.

        The store may keep the given tensors without copying them.
        """
        self.forget()
        if kind in self.dtypes:
            for view in self.views:
                _fill_array(view.layout, view.arrays[kind], saved)
            self._state_without_view[kind] = {key: tensor for key, tensor in saved.items() if key not in self._view_of}

    def zero_residuals(self) -> None:
        """Clears the residuals, so that not even a rollback restores them."""
        scale = self.scale
        self.load("residuals", {})
        self.scale = scale

    def save_factors(self) -> Tensors:
        """Returns PowerSGD's factors in host memory."""
        factors = dict(self._factors)
        for view in self.views:
            factors.update(_factors_by_key(view.layout, view.feedback.factors))
        return factors

    def load_factors(self, saved: Tensors) -> None:
        """Replaces PowerSGD's factors with copies of these."""
        for view in self.views:
            view.load_factors(saved)
        self._factors = {key: _host_copy(q) for key, q in saved.items() if key not in self._view_of}

    # Loss scaling. The state is multiplied by the scale, since gradients divided by it could underflow.

    def begin(self, scale: float) -> None:
        """Multiplies the state by the loss scale for one backward pass, after taking a snapshot for rollback().

        A step may have several passes and is skipped as a whole, so only the first call after forget() takes a
        snapshot.
        """
        if self._snapshot is None:
            self._snapshot = _Snapshot(
                views={view.layout: (_cloned(view.arrays), view.progress) for view in self.views},
                unplaced={kind: _cloned(tensors) for kind, tensors in self._state_without_view.items()},
                factors=dict(self._factors),
                dense_velocities=_cloned(self.dense_velocities),
                step=self.step,
            )
        self.scale = scale
        for tensor in self._scaled_tensors():
            tensor.mul_(scale)

    def commit(self) -> None:
        """Ends a pass whose results are finite, and unscales the state."""
        assert self.scale is not None
        for tensor in self._scaled_tensors():
            tensor.div_(self.scale)
        self.scale = None

    def rollback(self) -> None:
        """Ends a pass that overflowed, and returns to the state before the step, even if views have changed since."""
        before = self._snapshot
        assert before is not None
        self.scale, self.step, self._factors = None, before.step, dict(before.factors)
        moved = {kind: dict(tensors) for kind, tensors in before.unplaced.items()}
        views = {view.layout: view for view in self.views}
        for layout, (arrays, progress) in before.views.items():
            if view := views.pop(layout, None):
                _overwrite(view.arrays, arrays)
                view.progress = progress
            else:
                for kind, array in arrays.items():
                    moved[kind].update(_split_by_parameter(layout, array))
                self._factors.update(_factors_by_key(layout, progress[1]))
        for layout, view in views.items():  # These were made during the step.
            for kind, array in view.arrays.items():
                _fill_array(layout, array, moved[kind])
            view.load_factors(self._factors)
        for kind, tensors in self._state_without_view.items():
            _overwrite(tensors, moved[kind])
        _overwrite(self.dense_velocities, before.dense_velocities)

    def forget(self) -> None:
        """Drops the snapshot for rollback() and the recorded loss scale, as is due once the optimizer has stepped."""
        self.scale, self._snapshot = None, None

    def rescale(self, scale: float | None) -> None:
        """Rescales the state to the loss scale of the next gradients. It is the alternative to begin() and commit()."""
        factor, self.scale = (scale or 1.0) / (self.scale or 1.0), scale
        for tensor in self._scaled_tensors() if factor != 1 else ():
            for part in used_parts(tensor):
                part *= factor

    def follow(self, scale: float | torch.Tensor) -> None:
        """Rescales the state to the loss scale `scale`, and clears the residuals if the scale has dropped.

        A scaler lowers its scale when it skips a step, and nothing of that step may be sent later.

        scale: may be a GPU tensor if all state is on that GPU. The kernel then touches the state only if the scale has
            changed.
        """
        if isinstance(scale, float):
            if scale < (self.scale or 0):
                self.zero_residuals()
            self.rescale(scale)
            return
        before, self._scale, payloads = self._scale, scale, _core.Payloads(scale)
        factor = scale if before is None else (scale / before).masked_fill_(scale < before, 0)
        for tensor in self._scaled_tensors():
            payloads.rescale(tensor, factor)

    def is_on(self, device: torch.device) -> bool:
        """Returns whether all state is on this device, and contiguous."""
        return all(tensor.device == device and tensor.is_contiguous() for tensor in self._scaled_tensors())

    def _scaled_tensors(self) -> list[torch.Tensor]:
        return [*self.tensors(), *self.dense_velocities.values()]


def _host_zeros(layout: Any, dtype: torch.dtype) -> torch.Tensor:
    return torch_zeros((layout.count,), dtype, "cpu")


def _split_by_parameter(layout: Layout, array: torch.Tensor) -> Tensors:
    return {key: layout.read(array, key) for key in layout.keys}


def _fill_array(layout: Layout, array: torch.Tensor, values: Tensors) -> None:
    clear(array)
    for key in layout.keys:
        if key in values:
            layout.write(array, key, values[key])


def _overwrite(tensors: Tensors, values: Tensors) -> None:
    for key, tensor in tensors.items():
        tensor.copy_(values[key]) if key in values else tensor.zero_()


def _cloned(tensors: Tensors) -> Tensors:
    return {key: tensor.clone() for key, tensor in tensors.items()}


def _torch() -> Any:
    import torch

    return torch


def _host_copy(tensor: Any) -> Any:
    return tensor.copy() if isinstance(tensor, np.ndarray) else tensor.detach().to("cpu", copy=True)


def _as_numpy(tensor: Any) -> Any:
    return tensor if isinstance(tensor, np.ndarray) else tensor.detach().cpu().float().numpy()


def _factors_by_key(layout: Layout, factors: dict[str, Any]) -> Tensors:
    pairs = zip(layout.keys, factors.get("q", ()), strict=False)
    convert = np.asarray if getattr(layout, "is_numpy", False) else _torch().as_tensor
    return {key: _host_copy(convert(q)) for key, q in pairs if q is not None}


def _copy_factors(factors: dict[str, Any]) -> dict[str, Any]:
    # PowerSGD replaces the arrays in its list and never writes to them, so a shallow copy is enough.
    return {key: copy(value) for key, value in factors.items()}

"""Saves DDP's division of parameters into buckets, and applies it again in a resumed run.

DDP rebuilds its buckets after its first backward pass, or its second with a static graph. What a codec sends depends on
the buckets. So until DDP has rebuilt them, a resumed run uses the buckets that the saved run would have used next.
"""

import weakref
import zlib
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist

from ...runtime.torch_internals.ddp import ddp_models_of, remove_hooks, watch_ddp

watch_ddp()

Layout = dict[int, list[torch.Tensor]]  # The parameters of each bucket, by DDP's number.


class BucketPlaces:
    """Finds a DDP bucket's index in its backward pass, and whether it is the last bucket.

    DDP's own answers are wrong in a static graph's first pass: it gives every bucket index 0, and marks none as last.
    """

    def __init__(self) -> None:
        self._has_seen_bucket = False
        self._pending_parameters: set[torch.Tensor] = set()  # In such a pass, these have not arrived yet.
        self._index = -1

    def of(self, bucket: Any) -> tuple[int, bool]:
        """Returns the bucket's number, and whether it is the last."""
        if not self._has_seen_bucket and not bucket.is_last():
            for model in ddp_models_of(bucket.parameters()):
                self._pending_parameters = set(_averaged_parameters(model)) if model.static_graph else set()
        self._has_seen_bucket = True
        if not self._pending_parameters:
            return bucket.index(), bucket.is_last()
        self._pending_parameters = (
            set() if bucket.is_last() else self._pending_parameters.difference(bucket.parameters())
        )
        self._index += 1
        return self._index, not self._pending_parameters


class SavedBuckets:
    """Records DDP's rebuilt bucket layout for checkpoints, and applies a loaded one in a resumed run's first passes.

    parameters: the model's parameters, from the named_parameters that the script gave the hook.
    """

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = list(parameters)
        self.passes = 0  # The passes of the whole run, including those whose step was skipped.
        self._local_passes = 0  # The passes of this process.
        self._last_layout: Layout = {}  # The buckets of the last pass.
        self._loaded_layout: Layout = {}
        self._loaded_layout_passes = range(0)  # These passes of this process use the loaded layout.
        self._gradient_order: dict[int, None] = {}  # The parameters' numbers, in the order of their gradients.
        handles = [
            parameter.register_post_accumulate_grad_hook(partial(_record_gradient, self._gradient_order, number))
            for number, parameter in enumerate(parameters)
            if parameter.requires_grad and parameter.is_leaf
        ]
        self._unhook = weakref.finalize(self, remove_hooks, handles)

    def load(self, layout: Layout, passes: int) -> None:
        self._loaded_layout, self._last_layout, self.passes = layout, {}, max(passes, self._local_passes)

    def begin_pass(self, is_same_on_all_ranks: Callable[[int], bool], one_bucket: bool) -> None:
        """Counts a backward pass. The first call is collective, and decides which passes use the loaded layout."""
        if self._local_passes == 0:
            model = self._model() if self._loaded_layout else None
            early = int(one_bucket and bool(self._loaded_layout)) if model is None else _passes_before_rebuild(model)
            self._loaded_layout_passes = range(max(early - self.passes, 0), early)
            numbers = {parameter: i for i, parameter in enumerate(self._parameters)}
            plan = (
                [[numbers[p] for p in members] for members in self._loaded_layout.values()],
                self._loaded_layout_passes,
            )
            if not is_same_on_all_ranks(zlib.crc32(str(plan).encode())):
                self._loaded_layout, self._loaded_layout_passes = {}, range(0)
        self._last_layout = {}
        self._local_passes += 1
        self.passes += 1

    def cut(self, index: int, last: bool, parameters: list[torch.Tensor]) -> Layout:
        """Returns the buckets to average now that DDP has handed over its bucket `index`: normally just that one.

        While a loaded layout is in use, it returns no bucket until DDP's last one arrives, and then all buckets at
        once.
        """
        if last and self._local_passes >= 2:
            self._unhook()
        self._last_layout[index] = parameters
        if self._local_passes - 1 not in self._loaded_layout_passes:
            return {index: parameters}
        if not last:
            return {}
        arrived, loaded = (
            sorted(map(id, chain(*layout.values()))) for layout in (self._last_layout, self._loaded_layout)
        )
        return self._loaded_layout if arrived == loaded else self._last_layout

    def to_save(self) -> list[list[torch.Tensor]]:
        if self._loaded_layout and (not self._last_layout or self._local_passes <= self._loaded_layout_passes.stop):
            return list(self._loaded_layout.values())
        model = self._model() if 0 < self._local_passes <= 2 else None
        if model is not None and self._local_passes <= _passes_before_rebuild(model):
            return _predict_rebuilt_buckets(model, [self._parameters[number] for number in self._gradient_order])
        return list(self._last_layout.values())

    def _model(self) -> Any:
        return next(iter(ddp_models_of(self._parameters)), None)


def _record_gradient(order: dict[int, None], number: int, _: torch.Tensor) -> None:
    order.pop(number, None)  # DDP goes by the last gradient of a parameter that gets several.
    order[number] = None


def parameters_of_model(bucket_parameters: list[torch.Tensor]) -> list[torch.Tensor]:
    """Returns all averaged parameters of the DDP model that these parameters belong to."""
    return next(map(_averaged_parameters, ddp_models_of(bucket_parameters)), bucket_parameters)


def _averaged_parameters(model: Any) -> list[torch.Tensor]:
    return [parameter for parameter in model._module_parameters if parameter.requires_grad]


def _passes_before_rebuild(model: Any) -> int:
    """Returns the number of backward passes before DDP rebuilds its buckets.

    Returns 0 if DDP never rebuilds them, or may skip its last bucket (skip_all_reduce_unused_params).
    """
    if getattr(model, "skip_all_reduce_unused_params", False):
        return 0
    return 2 if model.static_graph else 0 if model.find_unused_parameters else 1


def _predict_rebuilt_buckets(model: Any, order: list[torch.Tensor]) -> list[list[torch.Tensor]]:
    """Predicts the buckets that DDP will rebuild if the parameters get their gradients in this order.

    DDP cannot be asked for the buckets, since its own rebuilding is collective.
    """
    parameters = _averaged_parameters(model)
    own, used = set(parameters), set(order)
    order = [p for p in parameters if p not in used] + [p for p in order if p in own]
    config = getattr(model, "_bucket_config", None)  # Only some releases of torch have it.
    if config is not None:
        limits = list(config.per_bucket_bytes_caps) or [config.first_bucket_bytes_cap, config.bucket_bytes_cap]
    elif getattr(model, "bucket_bytes_cap_default", True):
        limits = [dist._DEFAULT_FIRST_BUCKET_BYTES, model.bucket_bytes_cap]
    else:
        limits = [model.bucket_bytes_cap]
    buckets, _ = dist._compute_bucket_assignment_by_size(order, limits, [False] * len(order), list(range(len(order))))
    return [[order[i] for i in bucket] for bucket in buckets]

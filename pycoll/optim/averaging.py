"""Gradient averaging. A hook puts each gradient into a bucket, a full bucket starts its all-reduce during the backward
pass, and step() waits for all buckets before the wrapped optimizer steps.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch

from ..runtime.torch_internals.dynamo import compiles_callees, not_traced
from .buckets import Named, plan
from .buckets.codec_buckets import CodecBuckets
from .buckets.dense import dense_bucket
from .buckets.queue import BucketQueue
from .checks.shared_random import SharedRandom
from .group import Group
from .parameters.parameter_set import ParameterSet
from .strategy import Closure, Strategy


class GradientAveraging(Strategy):
    """Every rank steps with the mean of all ranks' gradients. codec: is given if some of them are compressed."""

    def __init__(
        self,
        group: Group,
        parameters: ParameterSet,
        buckets: BucketQueue[Any],
        bucket_bytes: int,
        codec: CodecBuckets | None,
    ) -> None:
        self._group, self._parameters, self._codec = group, parameters, codec
        self._buckets, self._bucket_bytes = buckets, bucket_bytes
        # Until "auto" first chooses a codec, the buckets are those of dense training, and so are its speed and bits.
        self._unused: tuple[CodecBuckets, list[Any]] | None = None
        # The codec's own take no host memory before they are written, but they would take a GPU's.
        if codec and codec.reducer.auto and not group.recovery and all(p.is_cpu for _, p in parameters.named()):
            self._codec, self._unused = None, (codec, [])
        self._random = SharedRandom(parameters.optimizer) if SharedRandom.is_needed(parameters.optimizer) else None

    # Buckets.

    def add(self, trained: list[Named]) -> None:
        if self._unused:
            codec, buckets = self._unused
            buckets += codec.add(self._group.comm, trained)
        if self._codec:
            self._buckets.extend(self._codec.add(self._group.comm, trained))
        elif self._group.comm.size > 1 or self._group.recovery:
            make = partial(dense_bucket, self._group.comm, continues=bool(self._group.recovery))
            self._buckets.extend(map(make, plan(trained, self._bucket_bytes)))

    def choose_buckets(self) -> None:
        """Precedes a round, since a checkpoint may change their size or the choice of "auto" in the midst of one."""
        if self._buckets.is_started:
            return
        if self._codec and self._codec.has_other_sizes():
            self._buckets.replace(self._codec.remake(self._group.comm))
        if self._unused and self._unused[0].has_other_sizes():
            self._unused = self._unused[0], self._unused[0].remake(self._group.comm)
        if self._unused and not self._unused[0].reducer.is_idle:
            (self._codec, buckets), self._unused = self._unused, None
            self._buckets.replace(buckets)
        if self._codec:
            self._codec.place_residuals()

    # The hook.

    def on_gradient(self, parameter: torch.Tensor) -> None:
        if self._codec or self._unused:
            self.choose_buckets()
        is_final = not (self._codec and self._codec.clips("before"))  # That needs the norm of all gradients.
        if self._buckets.receive(parameter, is_final=is_final) and is_final:
            while self._buckets.is_next_full:
                if self._codec and not self._buckets.launched:
                    self._codec.before_first_launch()
                self._buckets.launch_next()  # It starts an all-reduce in the background.

    # The all-reduce.

    def _average(self) -> None:
        """Averages all gradients now and waits, unless they are averages already. Collective."""
        group = self._group
        group.check_open()
        if self._buckets.is_averaged:
            return
        self.choose_buckets()
        self._parameters.check_frozen(group.who)
        if self._buckets:
            self._parameters.check_added(group.who, group.comm.rank)
        for bucket in self._buckets:
            bucket.check_untouched()
        self._finish_round()

    def _finish_round(self) -> None:
        if self._unused:
            self._unused[0].count_dense_round()
        with torch.no_grad():
            if self._codec and not self._buckets.launched:
                self._codec.before_first_launch()
            with self._codec.around_average() if self._codec else nullcontext():
                self._group.run_round(self._allreduce, self._buckets.rewind)
                for bucket in self._buckets:
                    bucket.finish()
            _match_strides(self._parameters.optimizer)
        self._buckets.end_round()
        self._group.end_round()

    def _allreduce(self) -> None:
        self._buckets.launch_rest()
        self._group.post_checks()
        if self._codec:
            self._codec.launch()
        for bucket in self._buckets:
            bucket.wait()
        if self._codec:
            self._codec.wait()

    # The step.

    @compiles_callees
    def step(self, optimizer: torch.optim.Optimizer, closure: Closure | None) -> Any:
        evaluate = self._before_update(closure)
        result = optimizer.step() if evaluate is None else optimizer.step(evaluate)
        self._after_update()
        return result

    @not_traced
    def _before_update(self, closure: Closure | None) -> Closure | None:
        self._group.bypass.begin_step()
        if closure is None:
            self._average()
        if self._random:
            self._random.begin_step(is_compared=closure is None and self._group.are_replicas)
        return None if closure is None else partial(self._evaluate, closure)

    @not_traced
    def _evaluate(self, closure: Closure) -> Any:
        """The closure's loss, averaged over ranks, with averaged gradients."""
        loss = closure()
        self._average()
        return self._group.mean_loss(loss)

    @not_traced
    def _after_update(self) -> None:
        if (random := self._random) and random.before:
            self._group.repeat(lambda: random.end_step(self._group.comm, self._parameters.trained))
        if self._codec:
            self._codec.reducer.end_step()
        self._buckets.is_averaged = False

    def end_step(self) -> None:
        self._group.end_step(self._parameters.trained)

    # Around the step.

    def zero_grad(self, optimizer: torch.optim.Optimizer, set_to_none: bool) -> None:
        self.skip_step()
        optimizer.zero_grad(set_to_none=set_to_none)

    def skip_step(self) -> None:
        """Finishes the all-reduces of a backward pass whose gradients will not be used. Collective after one."""
        if self._buckets.is_started:
            self._finish_round()
        if self._codec and self._buckets.is_averaged:
            self._codec.reducer.discard_step()
        self._buckets.is_averaged = False

    def synchronize(self) -> None:
        self._average()
        self._group.bypass.note_average()

    def before_unscaling(self) -> None:
        self.synchronize()

    def clip(self, clip: Callable[[], torch.Tensor], *, error_if_nonfinite: bool) -> torch.Tensor:
        self.synchronize()
        return clip()

    def residuals(self) -> list[torch.Tensor]:
        self.choose_buckets()  # A newcomer's must match those of the others as soon as it has loaded their state.
        codec = self._unused[0] if self._unused else self._codec
        return codec.store.tensors() if codec else []

    def close(self) -> None:
        self._unused = None


def _match_strides(optimizer: torch.optim.Optimizer) -> None:
    """Fused kernels ignore strides, and a model may have become channels_last since its buckets were made."""
    for parameter in (p for group in optimizer.param_groups if group.get("fused") for p in group["params"]):
        if parameter.grad is not None and parameter.grad.stride() != parameter.stride():
            parameter.grad = torch.empty_like(parameter).copy_(parameter.grad)

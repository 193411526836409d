"""Gradient averaging. A hook puts each gradient into a bucket, a full bucket starts its all-reduce during the backward
pass, and step() waits for all buckets before the wrapped optimizer steps.
"""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch

from ..runtime.torch_internals.dynamo import compiles_callees, not_traced
from ..training.gradients.loss_scaling import all_finite
from .buckets import Named
from .buckets.builder import BucketBuilder
from .buckets.queue import BucketQueue
from .checks.shared_random import SharedRandom
from .group import Group
from .parameters.parameter_set import ParameterSet
from .strategy import Closure, Strategy


class GradientAveraging(Strategy):
    """The strategy in which every rank steps with the mean of all ranks' gradients.

    builder: makes the gradient buckets, and holds the codec that compresses them.
    """

    def __init__(
        self, group: Group, parameters: ParameterSet, buckets: BucketQueue[Any], builder: BucketBuilder
    ) -> None:
        self._group, self._parameters, self._buckets, self._builder = group, parameters, buckets, builder
        self._reducer = buckets.reducer
        self._shared_random = (
            SharedRandom(parameters.optimizer) if SharedRandom.is_needed(parameters.optimizer) else None
        )

    def add(self, trained: list[Named]) -> None:
        self._builder.add()

    # The hook.

    def on_gradient(self, parameter: torch.Tensor) -> None:
        self._builder.begin_round()
        codec = self._builder.active
        # Clipping needs the norm of all gradients.
        is_final = not (self._builder.is_stale or (codec and codec.clips("before")))
        if self._buckets.receive(parameter, is_final=is_final) and is_final:
            while self._buckets.is_next_full:
                self._buckets.launch_next()  # It starts an all-reduce in the background.

    # The all-reduce.

    def _average(self) -> None:
        """Averages all gradients now and waits, unless they are averages already. Collective."""
        group = self._group
        group.check_open()
        if self._buckets.is_averaged:
            return
        self._builder.begin_round()
        self._parameters.check_frozen(group.caller)
        if self._buckets:
            self._parameters.check_added(group.caller, group.comm.rank)
        for bucket in self._buckets:
            bucket.check_untouched()
        self._finish_round()
        _match_strides(self._parameters.optimizer)

    def _finish_round(self) -> None:
        self._builder.before_launching()
        self._wait_for_means()
        self._buckets.end_round()
        self._group.end_round()
        self._builder.end_round()

    @torch.no_grad()
    def _wait_for_means(self) -> None:
        reducer, codec, has_overflowed = self._reducer, self._builder.active, True
        reducer.begin_pass()
        try:
            with codec.around_average() if codec else nullcontext():
                self._group.run_round(self._allreduce, self._buckets.rewind)
                for bucket in self._buckets:
                    bucket.finish()
            # The gradients are averaged by now, so all ranks get the same answer.
            has_overflowed = reducer.checks_overflow and not all_finite(self._parameters.gradients())
        finally:
            reducer.end_pass(has_overflowed=has_overflowed)

    def _allreduce(self) -> None:
        codec, order = self._builder.active, self._builder.order
        self._buckets.launch_rest()
        self._after_launches()
        order.post(self._group.comm, self._buckets.arrived)
        if codec:
            codec.launch()
        for bucket in self._buckets:
            bucket.wait()
        with self._reducer.untimed():
            order.wait()
            if codec:
                codec.wait()

    def _after_launches(self) -> None:
        self._group.after_launches()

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
        if self._shared_random:
            self._shared_random.begin_step(is_compared=closure is None and self._group.are_replicas)
        return None if closure is None else partial(self._evaluate, closure)

    @not_traced
    def _evaluate(self, closure: Closure) -> Any:
        """Runs the closure, averages its gradients, and returns its loss averaged over ranks."""
        loss = closure()
        self._average()
        return self._group.mean_loss(loss)

    @not_traced
    def _after_update(self) -> None:
        if (random := self._shared_random) and random.before:
            self._group.repeat(lambda: random.end_step(self._group.comm, self._parameters.trained))
        self._reducer.end_step()
        self._buckets.is_averaged = False

    def end_step(self) -> None:
        self._builder.after_choice()
        self._group.end_step(self._parameters.trained)

    # Around the step.

    def zero_grad(self, optimizer: torch.optim.Optimizer, set_to_none: bool) -> None:
        self.skip_step()
        optimizer.zero_grad(set_to_none=set_to_none)

    def skip_step(self) -> None:
        if self._buckets.is_started:
            self._finish_round()
        if self._buckets.is_averaged:
            self._reducer.discard_step()
        self._buckets.is_averaged = False

    def synchronize(self) -> None:
        self._average()
        self._group.bypass.note_average()

    def is_synchronized(self) -> bool:
        return self._buckets.is_averaged

    def before_unscaling(self) -> None:
        self.synchronize()

    def clip(self, clip: Callable[[], torch.Tensor], *, error_if_nonfinite: bool) -> torch.Tensor:
        self.synchronize()
        return clip()

    def residuals(self) -> list[torch.Tensor]:
        return self._reducer.store.tensors()


def _match_strides(optimizer: torch.optim.Optimizer) -> None:
    """Gives each gradient its parameter's strides, in the parameter groups that have fused=True.

    Fused kernels ignore strides, and a model may have become channels_last since its buckets were made.
    """
    for parameter in (p for group in optimizer.param_groups if group.get("fused") for p in group["params"]):
        if parameter.grad is not None and parameter.grad.stride() != parameter.stride():
            parameter.grad = torch.empty_like(parameter).copy_(parameter.grad)

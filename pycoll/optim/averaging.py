"""Gradient averaging. A hook puts each gradient into a bucket, a full bucket starts its all-reduce during the backward
pass, and step() waits for all buckets before the wrapped optimizer steps.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch

from ..comm import Communicator
from ..comm.internal import node_of
from ..torch_internals.dynamo import compiles_callees, not_traced
from .buckets import Named, drop_non_finite_, is_frozen, plan, view_of
from .buckets.base import BucketBase, Entry
from .buckets.queue import BucketQueue
from .checks.shared_random import SharedRandom
from .compression.gradient_codec import GradientCodec
from .group import Group
from .parameters.parameter_set import ParameterSet
from .strategy import Closure, Strategy

ALIGNMENT = 64  # bytes: a gradient starts on its own cache line


class GradientAveraging(Strategy):
    """Every rank steps with the mean of all ranks' gradients. codec: is given if some of them are compressed."""

    def __init__(
        self,
        group: Group,
        parameters: ParameterSet,
        buckets: BucketQueue[Any],
        bucket_bytes: int,
        codec: GradientCodec | None,
    ) -> None:
        self._group, self._parameters, self._codec = group, parameters, codec
        self._buckets, self._bucket_bytes = buckets, bucket_bytes
        self._random = SharedRandom(parameters.optimizer) if SharedRandom.is_needed(parameters.optimizer) else None

    # Buckets.

    def add(self, trained: list[Named]) -> None:
        if self._codec:
            self._buckets.extend(self._codec.make_buckets(self._group.comm, trained, self._bucket_bytes, self._dense))
        elif self._group.comm.size > 1 or self._group.recovery:
            self._buckets.extend(map(self._dense, plan(trained, self._bucket_bytes)))

    def _dense(
        self,
        named: Sequence[Named],
        momentum: float = 0.0,
        velocities: Sequence[torch.Tensor] = (),
        watched: Sequence[torch.Tensor] = (),
    ) -> Bucket:
        if InPlaceBucket.suits(named) and not self._group.recovery and not momentum:
            return InPlaceBucket(self._group.comm, *named[0])
        return Bucket(self._group.comm, named, momentum, velocities, watched)

    # The hook.

    def on_gradient(self, parameter: torch.Tensor) -> None:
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
        self._parameters.check_frozen(group.who)
        if self._buckets:
            self._parameters.check_added(group.who, group.comm.rank)
        for bucket in self._buckets:
            bucket.check_untouched()
        self._finish_round()

    def _finish_round(self) -> None:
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
            self._codec.store.forget()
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
            self._codec.discard_round()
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
        return self._codec.store.tensors() if self._codec else []


class Bucket(BucketBase):
    """Parameters of one dtype, and one symmetric buffer for their gradients, on their device.

    Behind the gradients lies one element a parameter: 1 where this rank has a gradient, 0 where not. It is averaged
    with them, so that ranks learn without another message which parameters got a gradient nowhere. Those keep
    ``grad=None``, and the optimizer skips them as it would in a single process.

    momentum: above 0, gradients become velocities: momentum * velocity + mean, as torch.optim.SGD has them.
    velocities: one for each parameter, with momentum.
    watched: parameters of other buckets. Each has such an element too, which is 0 where it is frozen.
    """

    def __init__(
        self,
        comm: Communicator,
        named: Sequence[Named],
        momentum: float = 0.0,
        velocities: Sequence[torch.Tensor] = (),
        watched: Sequence[torch.Tensor] = (),
    ) -> None:
        super().__init__()
        dtype, device = named[0][1].dtype, named[0][1].device
        step = ALIGNMENT // dtype.itemsize
        begins, count = [], 0
        for _, parameter in named:
            begins.append(count)
            count += math.ceil(parameter.numel() / step) * step
        self._memory: torch.Tensor = comm.empty(count + len(named) + len(watched), dtype, device=device)
        self._memory.zero_()  # the gaps between gradients are averaged too
        self._shared = comm.node_size > 1  # other ranks have mapped the memory
        self._present = self._memory[count:]
        self._comm = comm
        self.entries = [
            Entry(name, parameter, view_of(self._memory, begin, parameter))
            for (name, parameter), begin in zip(named, begins, strict=True)
        ]
        self._momentum, self._velocities = momentum, velocities
        self.waiting = len(named)
        self._begins = begins
        self.watched = watched

    def move(self, comm: Communicator) -> None:
        """Averages over other ranks from now on, in memory that these reach. Collective over them."""
        super().move(comm)
        old = self._memory
        if len(set(node_of(comm))) < comm.size or old.is_cuda:  # Some ranks share memory.
            self._memory = comm.empty(old.numel(), old.dtype, device=old.device).copy_(old)
        elif self._shared:
            self._memory = old.clone()
        else:
            return  # no other rank has reached it, or will
        self._shared = comm.node_size > 1
        self._present = self._memory[old.numel() - len(self._present) :]
        for entry, begin in zip(self.entries, self._begins, strict=True):
            view = entry.view
            entry.place(view_of(self._memory, begin, entry.parameter))
            if entry.parameter.grad is view:
                entry.parameter.grad = entry.view
        self.note()

    def launch(self) -> None:
        """Starts averaging. Gradients that have not come are taken as they are now: zeros where there is none."""
        self._present.fill_(1)
        if self.waiting:
            for i, entry in enumerate(self.entries):
                if not entry.ready and not entry.fill():
                    self._present[i] = 0
        for i, parameter in enumerate(self.watched, len(self.entries)):
            if is_frozen(parameter):
                self._present[i] = 0
        self._work = self._comm.allreduce(self._memory, op="avg", wait=False)

    def finish(self) -> None:
        """Waits for the average and hands it to parameters that had no gradient here but had one elsewhere."""
        lacked = self.waiting
        super().finish()
        if lacked:
            for entry, present in zip(self.entries, self._present.tolist(), strict=False):
                if entry.parameter.grad is None and present:
                    entry.parameter.grad = entry.view
        for entry, velocity in zip(self.entries, self._velocities, strict=False):
            if entry.parameter.grad is not None:
                velocity.mul_(self._momentum).add_(entry.view)
                entry.view.copy_(velocity)
                drop_non_finite_(velocity)

    def frozen_on_all_ranks(self) -> list[torch.Tensor]:
        """The watched parameters that were frozen on all ranks in the round that has finished."""
        flags = self._present[len(self.entries) :].tolist()
        return [parameter for parameter, trained in zip(self.watched, flags, strict=True) if not trained]


class InPlaceBucket(Bucket):
    """One large parameter on the CPU, whose gradient is averaged in the memory that autograd gave it.

    A buffer would lie idle while the backward pass builds that gradient, which for a language model's embedding is when
    memory peaks. Rounds cannot be repeated.
    """

    LEAST_BYTES = 64 << 20

    def __init__(self, comm: Communicator, name: str, parameter: torch.Tensor) -> None:
        BucketBase.__init__(self)
        self._comm, self._memory, self._present = comm, parameter.new_empty(0), torch.ones(1)
        self.entries = [Entry(name, parameter, self._memory)]
        self.waiting, self.watched = 1, ()

    @classmethod
    def suits(cls, named: Sequence[Named]) -> bool:
        """True for a bucket of one such parameter."""
        parameter = named[0][1]
        large = parameter.numel() * parameter.dtype.itemsize >= cls.LEAST_BYTES
        return len(named) == 1 and large and parameter.device.type == "cpu" and parameter.is_contiguous()

    def receive(self, entry: Entry) -> None:
        self._take()
        entry.ready, self.waiting = True, 0
        self.note()

    def launch(self) -> None:
        """Starts averaging the gradient as it is now: zeros where there is none."""
        self._present.fill_(self._take())
        self._asking = self._comm.allreduce(self._present, op="max", wait=False)
        self._work = self._comm.allreduce(self._memory, op="avg", wait=False)

    def finish(self) -> None:
        """Waits for the average, and hands it to a parameter that had a gradient elsewhere only."""
        self._asking.wait()
        BucketBase.finish(self)
        entry = self.entries[0]
        if entry.parameter.grad is None and self._present.item():
            entry.parameter.grad = self._memory
        self._memory = entry.view  # From here on zero_grad() frees the gradient.

    def _address_of(self, entry: Entry) -> int:
        return self._memory.data_ptr()

    def _take(self) -> bool:
        """Makes the gradient this round's memory; False (and zeros) where the parameter has none."""
        entry = self.entries[0]
        grad = entry.parameter.grad
        if grad is None:
            self._memory = torch.zeros_like(entry.parameter)
            return False
        self._memory = entry.parameter.grad = entry.dense(grad.detach()).contiguous()
        return True


def _match_strides(optimizer: torch.optim.Optimizer) -> None:
    """Fused kernels ignore strides, and a model may have become channels_last since its buckets were made."""
    for parameter in (p for group in optimizer.param_groups if group.get("fused") for p in group["params"]):
        if parameter.grad is not None and parameter.grad.stride() != parameter.stride():
            parameter.grad = torch.empty_like(parameter).copy_(parameter.grad)

"""Buckets of uncompressed gradients in symmetric memory, so that one all-reduce averages many of them."""

import math
from collections.abc import Callable, Sequence

import torch

from ...comm import Communicator
from ...comm.internal import node_of
from ...training.gradients.bucket import Bucket
from ...training.gradients.layout import view_of
from ...training.gradients.reducer import Reducer
from . import Named, drop_non_finite_, is_frozen
from .base import BucketBase, Entry

ALIGNMENT = 64  # In bytes. Each gradient starts on its own cache line.


class DenseBucket(BucketBase):
    """One symmetric buffer for the gradients of parameters of one dtype, on their device.

    The gradients are followed by one flag per parameter: 1 where this rank has a gradient, 0 where not. The flags are
    averaged too, so that ranks learn without another message which parameters got a gradient on no rank. These
    parameters keep ``grad=None``, and the optimizer skips them as it would in a single process.

    momentum: above 0, each gradient is replaced by momentum * velocity + mean gradient, as in torch.optim.SGD.
    velocities: the momentum buffer of each parameter, if `momentum` is above 0.
    watched: parameters of other buckets that get a flag here too. It is 0 where is_absent(parameter) is true.
    """

    def __init__(
        self,
        comm: Communicator,
        named: Sequence[Named],
        momentum: float = 0.0,
        velocities: Sequence[torch.Tensor] = (),
        watched: Sequence[torch.Tensor] = (),
        is_absent: Callable[[torch.Tensor], bool] = is_frozen,
    ) -> None:
        super().__init__()
        dtype, device = named[0][1].dtype, named[0][1].device
        step = ALIGNMENT // dtype.itemsize
        begins, count = [], 0
        for _, parameter in named:
            begins.append(count)
            count += math.ceil(parameter.numel() / step) * step
        self._memory: torch.Tensor = comm.empty(count + len(named) + len(watched), dtype, device=device)
        self._memory.zero_()  # The gaps between gradients are averaged too.
        self._is_mapped_by_peers = comm.node_size > 1  # Other ranks have mapped the memory.
        self._has_gradient_flags = self._memory[count:]
        self._comm = comm
        self.entries = [
            Entry(name, parameter, view_of(self._memory, begin, parameter))
            for (name, parameter), begin in zip(named, begins, strict=True)
        ]
        self._momentum, self._velocities = momentum, velocities
        self.waiting = len(named)
        self._offsets = begins
        self.watched, self._is_absent = watched, is_absent

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`, and to memory that its ranks can map. Collective over `comm`."""
        super().move(comm)
        old = self._memory
        if len(set(node_of(comm))) < comm.size or old.is_cuda:  # Some ranks share memory.
            self._memory = comm.empty(old.numel(), old.dtype, device=old.device).copy_(old)
        elif self._is_mapped_by_peers:
            self._memory = old.clone()
        else:
            return  # No other rank has mapped the memory, and none will.
        self._is_mapped_by_peers = comm.node_size > 1
        self._has_gradient_flags = self._memory[old.numel() - len(self._has_gradient_flags) :]
        for entry, begin in zip(self.entries, self._offsets, strict=True):
            view = entry.view
            entry.place(view_of(self._memory, begin, entry.parameter))
            if entry.parameter.grad is view:
                entry.parameter.grad = entry.view
        self.note()

    def launch(self, reducer: Reducer) -> None:
        """Starts averaging. A parameter whose hook has not fired contributes its current gradient, or zeros."""
        self._has_gradient_flags.fill_(1)
        if self.waiting:
            for i, entry in enumerate(self.entries):
                if not entry.ready and not entry.fill():
                    self._has_gradient_flags[i] = 0
        for i, parameter in enumerate(self.watched, len(self.entries)):
            if self._is_absent(parameter):
                self._has_gradient_flags[i] = 0
        self._work = reducer.start(Bucket(self._memory))

    def finish(self) -> None:
        """Waits for the average, and sets it as the gradient of parameters that had one only on other ranks."""
        lacked = self.waiting
        super().finish()
        if lacked:
            for entry, present in zip(self.entries, self._has_gradient_flags.tolist(), strict=False):
                if entry.parameter.grad is None and present:
                    entry.parameter.grad = entry.view
        for entry, velocity in zip(self.entries, self._velocities, strict=False):
            if entry.parameter.grad is not None:
                velocity.mul_(self._momentum).add_(entry.view)
                entry.view.copy_(velocity)
                drop_non_finite_(velocity)

    def absent_on_all_ranks(self) -> list[torch.Tensor]:
        """Returns the `watched` parameters for which is_absent() was true on all ranks in the last all-reduce."""
        flags = self._has_gradient_flags[len(self.entries) :].tolist()
        return [parameter for parameter, present in zip(self.watched, flags, strict=True) if not present]


class InPlaceBucket(DenseBucket):
    """A bucket of one large CPU parameter, whose gradient is averaged in the memory that autograd gave it.

    A separate buffer would lie idle while the backward pass builds that gradient, which for a language model's
    embedding is when memory peaks. Its all-reduce cannot be repeated after a rank is lost.
    """

    LEAST_BYTES = 64 << 20

    def __init__(self, comm: Communicator, name: str, parameter: torch.Tensor) -> None:
        BucketBase.__init__(self)
        self._comm, self._memory, self._has_gradient_flags = comm, parameter.new_empty(0), torch.ones(1)
        self.entries = [Entry(name, parameter, self._memory)]
        self.waiting, self.watched = 1, ()

    @classmethod
    def suits(cls, named: Sequence[Named]) -> bool:
        """Returns whether `named` is a single large, contiguous parameter on the CPU."""
        parameter = named[0][1]
        large = parameter.numel() * parameter.dtype.itemsize >= cls.LEAST_BYTES
        return len(named) == 1 and large and parameter.device.type == "cpu" and parameter.is_contiguous()

    def receive(self, entry: Entry) -> None:
        self._use_gradient_memory()
        entry.ready, self.waiting = True, 0
        self.note()

    def take_over(self, entry: Entry) -> None:
        if (old := entry.parameter.grad) is not None:
            old.data = entry.parameter.grad = old.clone()

    def launch(self, reducer: Reducer) -> None:
        """Starts averaging the parameter's current gradient, or zeros if it has none."""
        self._has_gradient_flags.fill_(self._use_gradient_memory())
        self._flag_work = self._comm.allreduce(self._has_gradient_flags, op="max", wait=False)
        self._work = reducer.start(Bucket(self._memory))

    def finish(self) -> None:
        """Waits for the average, and sets it as the parameter's gradient if only other ranks had one."""
        self._flag_work.wait()
        BucketBase.finish(self)
        entry = self.entries[0]
        if entry.parameter.grad is None and self._has_gradient_flags.item():
            entry.parameter.grad = self._memory
        self._memory = entry.view  # From here on zero_grad() frees the gradient.

    def _address_of(self, entry: Entry) -> int:
        return self._memory.data_ptr()

    def _use_gradient_memory(self) -> bool:
        """Uses the parameter's gradient as the all-reduce buffer. If it has none, uses zeros and returns False."""
        entry = self.entries[0]
        grad = entry.parameter.grad
        if grad is None:
            self._memory = torch.zeros_like(entry.parameter)
            return False
        self._memory = entry.parameter.grad = entry.dense(grad.detach()).contiguous()
        return True


def dense_bucket(
    comm: Communicator,
    named: Sequence[Named],
    momentum: float = 0.0,
    velocities: Sequence[torch.Tensor] = (),
    watched: Sequence[torch.Tensor] = (),
    is_absent: Callable[[torch.Tensor], bool] = is_frozen,
    *,
    continues: bool,
) -> DenseBucket:
    """Returns an InPlaceBucket if these parameters and options allow one, and otherwise a DenseBucket.

    continues: a round of averaging may be repeated after a rank is lost.
    """
    if InPlaceBucket.suits(named) and not continues and not momentum:
        return InPlaceBucket(comm, *named[0])
    return DenseBucket(comm, named, momentum, velocities, watched, is_absent)

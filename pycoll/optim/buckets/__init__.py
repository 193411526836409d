"""Gradients side by side in symmetric memory, so that one allreduce averages many of them."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Sequence

import torch

from ...comm import Communicator
from ...comm.internal import node_of
from .base import BucketBase, Entry

Named = tuple[str, torch.Tensor]

ALIGNMENT = 64  # bytes: a gradient starts on its own cache line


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


def is_frozen(parameter: torch.Tensor) -> bool:
    """True if the parameter has no gradient, and no backward pass can give it one."""
    return not parameter.requires_grad and parameter.grad is None


def drop_non_finite_(memory: torch.Tensor) -> None:
    """Zeros for what is not a number, or infinite: seen once, and not again in every later step."""
    memory.masked_fill_(~torch.isfinite(memory), 0)


def plan(
    named: Sequence[Named], bucket_bytes: int, kind_of: Callable[[torch.Tensor], Hashable] = lambda p: p.dtype
) -> list[list[Named]]:
    """Divides parameters into buckets, in reverse order: a backward pass reaches the last ones first.

    A bucket holds parameters of one kind (their dtype) and at most `bucket_bytes` bytes, or one larger parameter.
    Buckets are ordered by their last parameter, so by when a backward pass can have filled them.
    """
    closed: list[tuple[int, list[Named]]] = []
    filling: dict[Hashable, tuple[int, list[Named]]] = {}
    last: dict[Hashable, int] = {}
    for i, (name, parameter) in enumerate(reversed(named)):
        kind, size = kind_of(parameter), parameter.numel() * parameter.dtype.itemsize
        held, bucket = filling.get(kind, (0, []))
        if bucket and held + size > bucket_bytes:
            closed.append((last[kind], bucket))
            held, bucket = 0, []
        bucket.append((name, parameter))
        filling[kind] = (held + size, bucket)
        last[kind] = i
    closed += [(last[kind], bucket) for kind, (_, bucket) in filling.items()]
    return [bucket for _, bucket in sorted(closed, key=lambda entry: entry[0])]


def is_dense(tensor: torch.Tensor) -> bool:
    """True if the elements fill their memory without gap or overlap, in whatever order (channels_last, transposed)."""
    expected = 1
    for stride, extent in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
        if extent != 1:
            if stride != expected:
                return False
            expected *= extent
    return True


def view_of(memory: torch.Tensor, begin: int, parameter: torch.Tensor) -> torch.Tensor:
    """The parameter's place in flat memory, with its shape, and its strides where they leave no gaps."""
    # A gradient with its parameter's strides keeps the optimizer's elementwise loops fast.
    if is_dense(parameter):
        return memory.as_strided(parameter.shape, parameter.stride(), memory.storage_offset() + begin)
    return memory[begin : begin + parameter.numel()].view(parameter.shape)

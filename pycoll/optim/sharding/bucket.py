"""Buckets of parameters in symmetric memory, of which every rank updates its own chunk."""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from ...comm import Communicator
from ...training.gradients.bucket import Bucket
from ...training.gradients.layout import view_of
from ...training.gradients.reducer import Reducer
from ..buckets import Named
from ..buckets.base import BucketBase, Entry, recast_error

# Two AVX-512 vectors, in bytes. Torch's elementwise loops process so much at once, and an array's tail one by one,
# which may round differently. Parameters, and the parts of them that ranks have, begin at multiples of it.
LINE = 128


@dataclass(frozen=True)
class Layout:
    """The layout of a flat bucket, in elements: each parameter's offset, and the size of each rank's chunk."""

    begins: list[int]
    counts: list[int]

    @property
    def count(self) -> int:
        return sum(self.counts)


def by_elements(parameters: Sequence[torch.Tensor], ranks: int, block: int = 1) -> Layout:
    """Returns a layout of equal chunks, one per rank, which may cut through parameters.

    Chunks and parameters begin at multiples of `block` elements.
    """
    line = math.lcm(LINE // parameters[0].dtype.itemsize, block)
    ends = list(itertools.accumulate(_count_aligned_units(p, line) for p in parameters))
    chunk = -(-ends[-1] // ranks) * line
    return Layout([0] + [end * line for end in ends[:-1]], [chunk] * ranks)


def by_parameters(parameters: Sequence[torch.Tensor], loads: list[int], block: int = 1) -> Layout:
    """Returns a layout of whole parameters, in which each, the largest first, goes to the least loaded rank.

    loads: the bytes assigned to each rank so far. It is updated in place.
    """
    itemsize = parameters[0].dtype.itemsize
    line = math.lcm(LINE // itemsize, block)
    members: list[list[int]] = [[] for _ in loads]
    for i in sorted(range(len(parameters)), key=lambda i: -parameters[i].numel()):
        rank = loads.index(min(loads))
        members[rank].append(i)
        loads[rank] += parameters[i].numel() * itemsize
    begins, counts, at = [0] * len(parameters), [], 0
    for own in members:
        first = at
        for i in own:
            begins[i] = at
            at += _count_aligned_units(parameters[i], line) * line
        at = max(at, first + line)  # No chunk may be empty, since empty arrays are not symmetric.
        counts.append(at - first)
    return Layout(begins, counts)


def _count_aligned_units(parameter: torch.Tensor, line: int) -> int:
    return max(1, -(-parameter.numel() // line))


def _with_own_storage(view: torch.Tensor) -> torch.Tensor:
    """Returns the same memory as a tensor with a storage of its own.

    For a view into a larger storage, torch.save would write the whole storage, and safetensors refuses it.
    """
    first = view.storage_offset() * view.itemsize
    return view.new_empty(0).set_(view.untyped_storage()[first : first + view.nbytes], 0, view.shape, view.stride())


@dataclass
class Piece:
    """The shard of a parameter that one rank updates: its elements `begin` to `end`, in memory order."""

    rank: int
    entry: Entry
    begin: int
    end: int
    own: torch.Tensor  # The wrapped optimizer steps this. It is flat unless it is the whole parameter.
    mean: torch.Tensor  # The mean of its gradient.


class BounceBuffers:
    """Staging arrays in symmetric memory for the gradients' reduce-scatters, used round-robin."""

    def __init__(self, comm: Communicator, count: int, like: torch.Tensor, arrays: int) -> None:
        self.arrays = [comm.empty(count, like.dtype, device=like.device) for _ in range(arrays)]
        self._works: list[Any] = [None] * arrays
        self._next_index = 0

    def take(self) -> torch.Tensor:
        """Returns the least recently used array, after waiting until it can be written."""
        if self._works[self._next_index] is not None:
            self._works[self._next_index].wait()
        return self.arrays[self._next_index]

    def use(self, work: Any) -> None:
        """Records the Work that reads the array from take(), so that the array is not reused before that Work ends."""
        self._works[self._next_index] = work
        self._next_index = (self._next_index + 1) % len(self.arrays)


def bounce_buffers_of(
    comm: Communicator, planned: Sequence[Sequence[Named]], layouts: Sequence[Layout]
) -> dict[torch.dtype, BounceBuffers]:
    """Returns two staging arrays per dtype, shared by its buckets: one is filled while the other is in flight."""
    largest: dict[torch.dtype, tuple[int, torch.Tensor]] = {}
    for members, layout in zip(planned, layouts, strict=True):
        parameter = members[0][1]
        count, _ = largest.get(parameter.dtype, (0, parameter))
        largest[parameter.dtype] = (max(count, layout.count), parameter)
    return {dtype: BounceBuffers(comm, count, like, 2) for dtype, (count, like) in largest.items()}


class ShardedBucket(BucketBase):
    """Parameters of one group and dtype, whose gradients are reduce-scattered and whose updates are all-gathered.

    Parameters become views of the bucket's memory. This rank updates its chunk of it, and receives the other chunks.

    keeps: `buffers` belongs to this bucket alone, and the gradients are reduced in place there. Otherwise several
        buckets share `buffers`, and this rank stores only the averaged gradients of its chunk.
    keepers: for each rank, the rank that updates a replica of its chunk and state. Empty without replicas.
    """

    def __init__(
        self,
        comm: Communicator,
        named: Sequence[Named],
        layout: Layout,
        buffers: BounceBuffers,
        keeps: bool,
        keepers: Sequence[int] = (),
    ) -> None:
        super().__init__()
        self._comm, self._counts, self._offsets, self._buffers = comm, layout.counts, layout.begins, buffers
        self._memory = comm.empty(layout.count, named[0][1].dtype, device=named[0][1].device)
        self._chunks = self._memory.split(self._counts)
        self._chunk = self._chunks[comm.rank]
        self._gradients = buffers.arrays[0][: layout.count].split(self._counts)
        self._means = self._gradients[comm.rank] if keeps else torch.zeros_like(self._chunk)
        self.entries, self._weight_views = [], []
        for (name, parameter), begin in zip(named, self._offsets, strict=True):
            weights = _with_own_storage(view_of(self._memory, begin, parameter))
            weights.copy_(parameter.detach())
            parameter.data = weights
            self._weight_views.append(weights)
            self.entries.append(Entry(name, parameter, view_of(buffers.arrays[0], begin, parameter)))
        self.pieces = self._pieces_of(comm.rank, self._means)
        self._keeper_rank = keepers[comm.rank] if keepers else None
        self._kept_for = [rank for rank, keeper in enumerate(keepers) if keeper == comm.rank]
        self.copies = [piece for rank in self._kept_for for piece in self._pieces_of(rank, self._gradients[rank])]
        self._saved_gradients: list[torch.Tensor | None] = []  # The original gradients, if a round may be repeated.
        self.waiting = len(named)

    def _pieces_of(self, rank: int, means: torch.Tensor) -> list[Piece]:
        """Returns the parameter shards in a rank's chunk. means: the memory that receives their averaged gradients."""
        first, chunk = sum(self._counts[:rank]), self._chunks[rank]
        pieces = []
        for entry, place in zip(self.entries, self._offsets, strict=True):
            begin, end = place - first, place - first + entry.parameter.numel()
            inside = slice(max(begin, 0), min(end, chunk.numel()))
            if inside.start >= inside.stop and not (begin == end and 0 <= begin < chunk.numel()):
                continue
            if inside == slice(begin, end):
                own, mean = (view_of(memory, begin, entry.parameter) for memory in (chunk, means))
            else:
                own, mean = chunk[inside], means[inside]
            pieces.append(Piece(rank, entry, inside.start - begin, inside.stop - begin, torch.nn.Parameter(own), mean))
        return pieces

    # Gradients.

    def receive(self, entry: Entry) -> None:
        entry.ready = True
        self.waiting -= 1
        entry.version = entry.parameter.grad._version  # type: ignore[union-attr]

    def note(self) -> None:
        pass  # Each entry records its own version.

    def check_untouched(self) -> None:
        for entry in self.entries:
            grad = entry.parameter.grad
            if self._work is not None:  # Gradients have left, so one that is there now was assigned.
                if self.has_peers and grad is not None and grad.any():
                    raise self.changed()
            elif entry.ready and (grad is None or grad._version != entry.version):
                raise self.changed()

    def launch(self, reducer: Reducer) -> None:
        """Starts the reduce-scatter. A parameter whose hook has not fired contributes its current gradient."""
        memory = self._buffers.take()[: self._memory.numel()]
        for entry, begin, weights in zip(self.entries, self._offsets, self._weight_views, strict=True):
            if entry.view.untyped_storage().data_ptr() != memory.untyped_storage().data_ptr():
                entry.place(memory.as_strided(weights.shape, weights.stride(), memory.storage_offset() + begin))
            entry.present = entry.fill()
            entry.parameter.grad = None
        self._work = self._scatter(reducer, Bucket(memory, out=self._means, is_scattered=True, counts=self._counts))
        self._buffers.use(self._work)

    def _scatter(self, reducer: Reducer, bucket: Bucket) -> Any:
        return reducer.start(bucket)

    def finish(self) -> None:
        """Waits for the reduce-scatter, and sets each parameter shard's .grad to the mean, or to None if unused."""
        super().finish()
        for piece in (*self.pieces, *self.copies):
            piece.own.grad = piece.mean if piece.entry.present else None

    def copy_means(self) -> list[Any]:
        """Starts to copy each rank's gradient means to the rank that replicates its chunk. Returns the Works."""
        return self._to_keeper(dict(enumerate(self._gradients)))

    def _to_keeper(self, chunks: Mapping[int, torch.Tensor]) -> list[Any]:
        works = [self._comm.recv(chunks[rank], rank, wait=False) for rank in self._kept_for]
        if self._keeper_rank is not None:
            works.append(self._comm.send(chunks[self._comm.rank], self._keeper_rank, wait=False))
        return works

    def hold(self, entry: Entry) -> None:
        pass  # Gradients stay in their original tensors until launch().

    def keep(self) -> None:
        """Backs up the gradients that launch() consumes."""
        grads = [(entry, entry.parameter.grad) for entry in self.entries]
        self._saved_gradients = [
            grad.clone() if grad is not None and grad is entry.view else grad for entry, grad in grads
        ]

    def restore(self) -> None:
        """Gives the parameters the gradients that keep() has backed up."""
        for entry, grad in zip(self.entries, self._saved_gradients, strict=True):
            entry.parameter.grad = grad

    def drop_backup(self) -> None:
        """Drops the backup of the gradients."""
        self._saved_gradients = []

    def replicas(self, *, means: bool) -> list[torch.Tensor]:
        """Returns the chunks of parameters, or of gradient means, that this rank replicates in case others fail."""
        return [(self._gradients if means else self._chunks)[rank] for rank in self._kept_for]

    def gather_gradients(self) -> None:
        """All-gathers the averaged gradients into the full parameters' .grad. The bucket must have keeps=True."""
        self._comm.allgather(self._means, self._buffers.arrays[0], counts=self._counts)
        for entry in self.entries:
            entry.parameter.grad = entry.view if entry.present else None

    def reload_gradients(self) -> None:
        """Sets .grad of the parameter shards that this rank updates or replicates, from the full parameters' .grad.

        The training script may have replaced those gradients since gather_gradients().
        """
        for piece in (*self.pieces, *self.copies):
            piece.own.grad = piece.mean if piece.entry.fill() else None

    # Parameters.

    def reattach_parameters(self) -> None:
        """Moves parameters back into the bucket that were given other memory by ``parameter.data = ...``."""
        for entry, weights in zip(self.entries, self._weight_views, strict=True):
            if entry.parameter.data_ptr() == weights.data_ptr():
                continue
            if (entry.parameter.dtype, entry.parameter.shape) != (weights.dtype, weights.shape):
                raise recast_error(entry.name)
            weights.copy_(entry.parameter.detach())
            entry.parameter.data = weights

    def begin_update(self) -> None:
        """Prepares this rank's parameter shards for the optimizer's step. Does nothing without a weight codec."""

    def make_exact(self) -> None:
        """Restores the exact values of this rank's parameter shards, if a weight codec has left them rounded."""

    def copy_lags(self) -> list[Any]:
        """Starts to send the lags (exact minus rounded weights) to the rank that replicates this rank's chunk."""
        return []

    def gather(self) -> Any:
        """Starts to all-gather the parameters. Returns the Work, or None if it is done."""
        torch.autograd.graph.increment_version([entry.parameter for entry in self.entries])
        return self._comm.allgather(self._chunk, self._memory, counts=self._counts, wait=False)

    def release(self) -> None:
        """Copies the parameters out of the bucket's memory, so that it can be freed."""
        for entry in self.entries:
            entry.parameter.data = entry.parameter.detach().clone()

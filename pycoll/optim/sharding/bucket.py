"""Parameters side by side in symmetric memory, of which every rank updates its own chunk."""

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

# Bytes: two vectors of AVX-512. Torch's elementwise loops take so much at once, and the rest of an array one by one,
# which may round differently. Parameters, and the parts of them that ranks have, begin at multiples of it.
LINE = 128


@dataclass(frozen=True)
class Layout:
    """Where parameters begin in a flat array, in elements, and how many elements of it each rank has."""

    begins: list[int]
    counts: list[int]

    @property
    def count(self) -> int:
        return sum(self.counts)


def by_elements(parameters: Sequence[torch.Tensor], ranks: int, block: int = 1) -> Layout:
    """Even chunks, wherever they cut parameters. Both begin at multiples of `block` elements."""
    line = math.lcm(LINE // parameters[0].dtype.itemsize, block)
    ends = list(itertools.accumulate(_lines(p, line) for p in parameters))
    chunk = -(-ends[-1] // ranks) * line
    return Layout([0] + [end * line for end in ends[:-1]], [chunk] * ranks)


def by_parameters(parameters: Sequence[torch.Tensor], loads: list[int], block: int = 1) -> Layout:
    """Whole parameters: each, the largest first, to the rank that has the least. `loads`: the ranks' bytes so far."""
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
            at += _lines(parameters[i], line) * line
        at = max(at, first + line)  # nobody's chunk is empty: empty arrays are not symmetric
        counts.append(at - first)
    return Layout(begins, counts)


def _lines(parameter: torch.Tensor, line: int) -> int:
    return max(1, -(-parameter.numel() // line))


def _with_own_storage(view: torch.Tensor) -> torch.Tensor:
    """The same memory in a storage that has nothing else. Of a part of a storage, torch.save would write the whole,
    and safetensors refuses it."""
    first = view.storage_offset() * view.itemsize
    return view.new_empty(0).set_(view.untyped_storage()[first : first + view.nbytes], 0, view.shape, view.stride())


@dataclass
class Piece:
    """The part of a parameter that one rank updates: elements begin to end, in the order of memory."""

    rank: int
    entry: Entry
    begin: int
    end: int
    own: torch.Tensor  # what the wrapped optimizer steps: of the parameter's shape if it is all of it, else flat
    mean: torch.Tensor  # of its gradient


class BounceBuffers:
    """Symmetric arrays that gradients pass through on their way to their owners, in turn."""

    def __init__(self, comm: Communicator, count: int, like: torch.Tensor, arrays: int) -> None:
        self.arrays = [comm.empty(count, like.dtype, device=like.device) for _ in range(arrays)]
        self._works: list[Any] = [None] * arrays
        self._next = 0

    def take(self) -> torch.Tensor:
        """The array that was used longest ago; waits until it can be written."""
        if self._works[self._next] is not None:
            self._works[self._next].wait()
        return self.arrays[self._next]

    def use(self, work: Any) -> None:
        """Says which operation reads the array that was taken."""
        self._works[self._next] = work
        self._next = (self._next + 1) % len(self.arrays)


def bounce_buffers_of(
    comm: Communicator, planned: Sequence[Sequence[Named]], layouts: Sequence[Layout]
) -> dict[torch.dtype, BounceBuffers]:
    """For all buckets of a dtype two arrays: one is filled while the other is on its way."""
    largest: dict[torch.dtype, tuple[int, torch.Tensor]] = {}
    for members, layout in zip(planned, layouts, strict=True):
        parameter = members[0][1]
        count, _ = largest.get(parameter.dtype, (0, parameter))
        largest[parameter.dtype] = (max(count, layout.count), parameter)
    return {dtype: BounceBuffers(comm, count, like, 2) for dtype, (count, like) in largest.items()}


class ShardedBucket(BucketBase):
    """Parameters of one group and dtype: means of gradients are scattered over ranks, updated parameters gathered.

    Parameters become views of the bucket's memory, in which this rank updates its chunk and the others' arrive.

    keeps: the buffers are this bucket's alone, and gradients are reduced where they are; else they leave it, and the
    rank has memory for the means of its chunk only.

    keepers: for each rank the one that updates its chunk as well, so that its state is there twice; empty: nobody does.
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
        self._comm, self._counts, self._begins, self._buffers = comm, layout.counts, layout.begins, buffers
        self._memory = comm.empty(layout.count, named[0][1].dtype, device=named[0][1].device)
        self._chunks = self._memory.split(self._counts)
        self._chunk = self._chunks[comm.rank]
        self._gradients = buffers.arrays[0][: layout.count].split(self._counts)
        self._means = self._gradients[comm.rank] if keeps else torch.zeros_like(self._chunk)
        self.entries, self._homes = [], []
        for (name, parameter), begin in zip(named, self._begins, strict=True):
            home = _with_own_storage(view_of(self._memory, begin, parameter))
            home.copy_(parameter.detach())
            parameter.data = home
            self._homes.append(home)
            self.entries.append(Entry(name, parameter, view_of(buffers.arrays[0], begin, parameter)))
        self.pieces = self._pieces_of(comm.rank, self._means)
        self._keeper = keepers[comm.rank] if keepers else None
        self._kept_for = [rank for rank, keeper in enumerate(keepers) if keeper == comm.rank]
        self.copies = [piece for rank in self._kept_for for piece in self._pieces_of(rank, self._gradients[rank])]
        self._before: list[torch.Tensor | None] = []  # gradients as they came, where a round may be repeated
        self.waiting = len(named)

    def _pieces_of(self, rank: int, means: torch.Tensor) -> list[Piece]:
        """What lies in the chunk of a rank, whose gradients' means come to be in `means`."""
        first, chunk = sum(self._counts[:rank]), self._chunks[rank]
        pieces = []
        for entry, place in zip(self.entries, self._begins, strict=True):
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
        pass  # each entry has its version

    def check_untouched(self) -> None:
        for entry in self.entries:
            grad = entry.parameter.grad
            if self._work is not None:  # Gradients have left, so one that is there now was assigned.
                if self.has_peers and grad is not None and grad.any():
                    raise self.changed()
            elif entry.ready and (grad is None or grad._version != entry.version):
                raise self.changed()

    def launch(self, reducer: Reducer) -> None:
        """Starts to scatter means over the ranks. Gradients that have not come are taken as they are now."""
        memory = self._buffers.take()[: self._memory.numel()]
        for entry, begin, home in zip(self.entries, self._begins, self._homes, strict=True):
            if entry.view.untyped_storage().data_ptr() != memory.untyped_storage().data_ptr():
                entry.place(memory.as_strided(home.shape, home.stride(), memory.storage_offset() + begin))
            entry.present = entry.fill()
            entry.parameter.grad = None
        self._work = self._scatter(reducer, Bucket(memory, out=self._means, is_scattered=True, counts=self._counts))
        self._buffers.use(self._work)

    def _scatter(self, reducer: Reducer, bucket: Bucket) -> Any:
        return reducer.start(bucket)

    def finish(self) -> None:
        """Waits for the means of this rank's pieces, of parameters that are present."""
        super().finish()
        for piece in (*self.pieces, *self.copies):
            piece.own.grad = piece.mean if piece.entry.present else None

    def copy_means(self) -> list[Any]:
        """Starts to bring the means of this rank's pieces to its keeper, and to take those that it keeps itself."""
        return self._to_keeper(dict(enumerate(self._gradients)))

    def _to_keeper(self, chunks: Mapping[int, torch.Tensor]) -> list[Any]:
        works = [self._comm.recv(chunks[rank], rank, wait=False) for rank in self._kept_for]
        if self._keeper is not None:
            works.append(self._comm.send(chunks[self._comm.rank], self._keeper, wait=False))
        return works

    def hold(self, entry: Entry) -> None:
        pass  # gradients stay where they came until launch()

    def keep(self) -> None:
        """Holds on to the gradients that launch() takes."""
        grads = [(entry, entry.parameter.grad) for entry in self.entries]
        self._before = [grad.clone() if grad is not None and grad is entry.view else grad for entry, grad in grads]

    def restore(self) -> None:
        """Gives them back."""
        for entry, grad in zip(self.entries, self._before, strict=True):
            entry.parameter.grad = grad

    def let_go(self) -> None:
        """They are not needed any more."""
        self._before = []

    def replicas(self, *, means: bool) -> list[torch.Tensor]:
        """The chunks of parameters, or of their gradients' means, that this rank has for others in case they die."""
        return [(self._gradients if means else self._chunks)[rank] for rank in self._kept_for]

    def gather_gradients(self) -> None:
        """Gives every rank all means. Only where the bucket keeps them."""
        self._comm.allgather(self._means, self._buffers.arrays[0], counts=self._counts)
        for entry in self.entries:
            entry.parameter.grad = entry.view if entry.present else None

    def take_back(self) -> None:
        """Of gradients that everybody has seen, and may have replaced, takes this rank's pieces."""
        for piece in (*self.pieces, *self.copies):
            piece.own.grad = piece.mean if piece.entry.fill() else None

    # Parameters.

    def bring_home(self) -> None:
        """Takes the values of parameters that were given other memory: ``parameter.data = ...``."""
        for entry, home in zip(self.entries, self._homes, strict=True):
            if entry.parameter.data_ptr() == home.data_ptr():
                continue
            if (entry.parameter.dtype, entry.parameter.shape) != (home.dtype, home.shape):
                raise recast_error(entry.name)
            home.copy_(entry.parameter.detach())
            entry.parameter.data = home

    def begin_update(self) -> None:
        """Comes before the optimizer steps the pieces."""

    def make_exact(self) -> None:
        """Gives the pieces their exact values, if all ranks hold rounded ones."""

    def copy_lags(self) -> list[Any]:
        """Starts to bring to the keepers what rounded values lack of exact ones."""
        return []

    def gather(self) -> Any:
        """Starts to give every rank all parameters; returns the Work, or None if it is done."""
        torch.autograd.graph.increment_version([entry.parameter for entry in self.entries])
        return self._comm.allgather(self._chunk, self._memory, counts=self._counts, wait=False)

    def release(self) -> None:
        """Gives parameters memory of their own."""
        for entry in self.entries:
            entry.parameter.data = entry.parameter.detach().clone()

"""Divides samples among ranks: shards of a data set, and batches that all ranks iterate over in lockstep."""

from __future__ import annotations

import hashlib
import heapq
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from .arguments import check_name, check_whole
from .comm import init
from .deprecated import comm_was_first
from .errors import InvalidArgument
from .messages.agreement import agreement

if TYPE_CHECKING:
    from .comm import Communicator


# ---- Shards: what each of `parts` ranks keeps


def by_index(count: int, parts: int, weights: Sequence[float] | None = None) -> list[range]:
    """Returns consecutive indices for each part. Sizes are equal or proportional to `weights`, to within one.

    count: samples, at least 0. weights: one positive number per part, a rank's speed for example.
    """
    check_whole("by_index", "count", count, 0)
    check_whole("by_index", "parts", parts, 1)
    ends = np.round(np.cumsum(_fractions("by_index", parts, weights)) * count).astype(int).tolist()
    ends[-1] = count
    return [range(begin, end) for begin, end in zip([0, *ends[:-1]], ends, strict=True)]


def by_hash(keys: Iterable[str | bytes | int], parts: int) -> list[list[int]]:
    """Returns the indices of each part's keys. A key's part depends only on the key and `parts`, in any process.

    Adding a part moves keys only to the new part: a key belongs to the part with the highest hash of (key, part)
    (rendezvous hashing, Thaler and Ravishankar, 1998).
    """
    check_whole("by_hash", "parts", parts, 1)
    shards: list[list[int]] = [[] for _ in range(parts)]
    for position, key in enumerate(keys):
        data = key if isinstance(key, bytes) else str(key).encode()
        shards[max(range(parts), key=lambda part: _hash(data, part))].append(position)
    return shards


def by_size(sizes: Sequence[float], parts: int, weights: Sequence[float] | None = None) -> list[list[int]]:
    """Returns each part's indices into `sizes` (file sizes, for example), so that the parts' totals are balanced.

    Items are assigned largest first, each to the part that would have the smallest total for its weight. With equal
    weights, the largest total is at most 4/3 of the optimum (Graham, 1969).
    """
    check_whole("by_size", "parts", parts, 1)
    if any(not size >= 0 for size in sizes):
        raise InvalidArgument("by_size: a size is negative or not a number, wanted at least 0")
    speed = _fractions("by_size", parts, weights)
    shards: list[list[int]] = [[] for _ in range(parts)]
    if weights is None:
        heap = [(0.0, 0, part) for part in range(parts)]  # load, entries: those without bytes are dealt out as well
        for position in sorted(range(len(sizes)), key=lambda i: (-sizes[i], i)):
            load, entries, part = heap[0]
            heapq.heapreplace(heap, (load + sizes[position], entries + 1, part))
            shards[part].append(position)
    else:
        loads = np.zeros(parts)
        for position in sorted(range(len(sizes)), key=lambda i: (-sizes[i], i)):
            part = int(np.argmin((loads + sizes[position]) / speed))
            loads[part] += sizes[position]
            shards[part].append(position)
    return [sorted(shard) for shard in shards]


@comm_was_first
def measured_speeds(work: Callable[[], Any], comm: Communicator | None = None, *, seconds: float = 0.2) -> list[float]:
    """Measures calls of `work` per second on all ranks at once, as weights for the functions above and for Batches.

    Collective. Every rank calls `work` (a training step without communication, for example) once to warm up, then for
    `seconds`, at least three times.
    """
    comm = init() if comm is None else comm
    work()
    comm.barrier()
    begin, calls = time.perf_counter(), 0
    while calls < 3 or time.perf_counter() - begin < seconds:
        work()
        calls += 1
    return comm.allgather(np.array([calls / (time.perf_counter() - begin)])).tolist()


# ---- Batches: what each rank takes in each step


class Batches:
    """Yields the indices of this rank's share of each global batch. Use it as a torch batch sampler, or with NumPy.

    ::

        batches = pycoll.data.Batches(len(dataset), 64, comm)
        for epoch in range(10):
            for x, y in DataLoader(dataset, batch_sampler=batches):
                loss = pycoll.data.scale(len(y), comm=comm) * mean_loss(model(x), y)

    All ranks take the same number of steps, with at least one sample in each, so none waits for a rank that has
    finished. Each pass advances the epoch. The sample order depends only on seed and epoch, so a checkpoint resumes at
    the next sample on any number of ranks. If fewer samples than ranks remain in its epoch, "keep" takes the missing
    ones from the start of the epoch.

    Construction is collective: ranks compare the arguments, all of which must be the same.

    Args:
        count: samples in the data set.
        batch: the global batch size; at least one sample per rank.
        comm: the communicator, by default ``pycoll.init()``.
        shuffle: a new order in every epoch; else 0, 1, 2, ...
        seed: the seed for shuffling.
        weights: the ranks' relative shares of a batch, ``measured_speeds()`` for example.
        last: how to handle a smaller last batch: "keep" it (merged into the previous batch if it has fewer samples than
            ranks), "drop" it, or "wrap": fill it from the start of the epoch.

    Raises:
        InvalidArgument: raised on all ranks; names the invalid argument.
        MismatchError: ranks have different arguments.
    """

    def __init__(
        self,
        count: int,
        batch: int,
        comm: Communicator | None = None,
        *,
        shuffle: bool = True,
        seed: int = 0,
        weights: Sequence[float] | None = None,
        last: str = "keep",
    ) -> None:
        comm = init() if comm is None else comm
        self._take_ranks(comm)
        with agreement(comm, "Batches") as facts:
            check_whole("Batches", "batch", batch, self._size)
            check_whole("Batches", "count", count, batch if last == "drop" else self._size)
            check_name("Batches", "last", last, ("keep", "drop", "wrap"))
            self._weights = _fractions("Batches", self._size, weights)
            facts.update(count=count, batch=batch, shuffle=shuffle, seed=seed, weights=self._weights, last=last)
        self._count, self._batch, self._shuffle, self._seed, self._last = count, batch, shuffle, seed, last
        self._again: list[int] = []  # places in the epoch's order that come again at its end
        self._begin(0, 0)

    def __len__(self) -> int:
        """Steps in a whole epoch."""
        return len(self._ends_after(0, self._count))

    def __iter__(self) -> Iterator[list[int]]:
        self._begin(*self._place(self._taken))
        return self._batches()

    def set_epoch(self, epoch: int) -> None:
        """Starts epoch `epoch` from its first batch."""
        self._begin(epoch, 0)

    def state_dict(self, steps: int | None = None, members: Collection[int] | None = None) -> dict[str, Any]:
        """Returns the current position. After the last batch, this is the start of the next epoch.

        steps: the batches completed in the latest pass, if DataLoader workers have prefetched more (possibly all); by
        default the number yielded. members: the members whose share of the last batch counts; pass `optimizer.members`
        if ranks may be lost. The other members' samples, from this batch and from batches reported earlier, are
        repeated at the end of the epoch.
        """
        if steps is not None:
            check_whole("Batches", "steps", steps, 0, len(self._ends) - 1)
        steps = self._taken if steps is None else steps
        if members is not None and steps:
            self._missed[steps] = self._share_of_others(steps, members)
        epoch, done, again = self._place(steps)
        return {"epoch": epoch, "done": done, "count": self._count, "seed": self._seed, "again": again}

    def move(self, comm: Communicator, members: Collection[int] | None = None) -> None:
        """Redistributes the rest of the epoch after a lost rank or ``comm.grow()``; a running ``for`` loop continues.
        If DataLoader workers prefetch batches, instead leave the loop, load a state_dict(steps), and start a new loop.

        comm: all of its ranks call this after the same batch. members: as in state_dict(). Weights are discarded if the
        number of ranks changes.
        """
        if comm.size > self._batch:
            raise InvalidArgument(
                f"Batches: a batch has {self._batch} samples, wanted one for each of {comm.size} ranks"
            )
        state = self.state_dict(members=members)
        if comm.size != self._size:
            self._weights = _fractions("Batches", comm.size, None)
        self._take_ranks(comm)
        self._begin(*self._deferred(state["epoch"], state["done"], state["again"]))

    def _take_ranks(self, comm: Communicator) -> None:
        self._rank, self._size, self._members = comm.rank, comm.size, comm.members

    def _share_of_others(self, steps: int, members: Collection[int]) -> list[int]:
        """What lost ranks had of the last of so many batches."""
        begin, end = self._ends[steps - 1 : steps + 1]
        lost = [rank for rank, member in enumerate(self._members) if member not in members]
        places = [place for rank in lost for place in self._share(begin, end, rank)]
        return [self._at(place) for place in places if place < self._total]

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resumes from `state`, even with different ranks, weights or batch size."""
        for what, mine in (("count", self._count), ("seed", self._seed)):
            if state[what] != mine:
                raise InvalidArgument(f"Batches: the checkpoint's {what} is {state[what]}, this one's {mine}")
        place = state["epoch"], state["done"], state.get("again", [])
        self._begin(*(self._deferred(*place) if state.get("again") else place))

    def _deferred(self, epoch: int, done: int, again: list[int]) -> tuple[int, int, list[int]]:
        """Where a change of ranks leaves too few samples for a batch, they join the next epoch: none is repeated."""
        if self._last != "keep" or not 0 < self._count + len(again) - done < self._size:
            return epoch, done, again
        left = self._order(epoch)[[*range(done, self._count), *again[max(done - self._count, 0) :]]]
        return epoch + 1, 0, np.argsort(self._order(epoch + 1))[left].tolist()

    def _begin(self, epoch: int, done: int, again: list[int] | None = None) -> None:
        """A pass through what is left of `epoch` after `done` samples; where that is no batch, through the next."""
        self._again = list(again or [])
        self._missed: dict[int, list[int]] = {}  # of this pass's batches, what lost ranks had
        ends = self._ends_after(done, self._total)
        if not ends:
            self._again = []
            epoch, done, ends = epoch + 1, 0, self._ends_after(0, self._count)
        self.epoch = self._pass_epoch = epoch  # of the next batch; of the pass, also when its last batch was taken
        self._ends = [done, *ends]  # where the pass begins, and each of its batches ends
        self._taken = 0  # of its batches

    def _place(self, steps: int) -> tuple[int, int, list[int]]:
        """Epoch, samples of it that are done, and what comes again at its end, after `steps` batches of the pass."""
        if missed := [place for step, places in self._missed.items() if step <= steps for place in places]:
            return self._pass_epoch, min(self._ends[steps], self._total), self._again + missed
        if steps < len(self._ends) - 1:
            return self._pass_epoch, self._ends[steps], self._again
        return self._pass_epoch + 1, 0, []

    def _batches(self) -> Iterator[list[int]]:
        order, epoch = self._order(self._pass_epoch), self._pass_epoch
        while self._taken < len(self._ends) - 1:
            begin, end = self._ends[self._taken : self._taken + 2]
            self._taken += 1
            yield [int(order[self._at(i)]) for i in self._share(begin, end, self._rank)]
            if self._pass_epoch != epoch:  # move() came after the last one
                return
        self.epoch = epoch + 1

    @property
    def _total(self) -> int:
        """Samples in this epoch."""
        return self._count + len(self._again)

    def _at(self, i: int) -> int:
        """Place in the order of the i-th sample; what stands behind the end wraps to the begin."""
        if i < self._count:
            return i
        return self._again[i - self._count] if i < self._total else (i - self._total) % self._count

    def _order(self, epoch: int) -> Any:
        if not self._shuffle:
            return np.arange(self._count)
        return np.random.default_rng([self._seed, epoch]).permutation(self._count)

    def _ends_after(self, done: int, total: int) -> list[int]:
        """Where each batch ends that begins at `done` or after, of so many samples."""
        left = max(total - done, 0)
        whole, rest = divmod(left, self._batch)
        ends = [done + (i + 1) * self._batch for i in range(whole)]
        if rest and self._last == "wrap":
            ends.append(ends[-1] + self._batch if ends else done + self._batch)
        elif rest and self._last == "keep":
            if rest >= self._size or not ends:
                ends.append(max(total, done + self._size))
            else:
                ends[-1] = total
        return ends

    def _share(self, begin: int, end: int, rank: int) -> range:
        # One sample each, the rest by weight.
        extra = by_index(max(end - begin - self._size, 0), self._size, self._weights)[rank]
        return range(begin + extra.start + rank, min(begin + extra.stop + rank + 1, end))


@comm_was_first
def scale(samples: int, comm: Communicator | None = None) -> float:
    """Returns the factor for this rank's mean loss over `samples` samples that makes the mean over ranks equal the mean
    over all samples.

    Collective; `samples` may be 0 on some ranks.
    """
    comm = init() if comm is None else comm
    total = comm.allreduce(np.array([samples], np.int64))[0]
    return float(comm.size * samples / total) if total else 0.0


# ---- Their arguments


def _fractions(what: str, parts: int, weights: Sequence[float] | None) -> Any:
    if weights is None:
        return np.full(parts, 1 / parts)
    numbers = np.asarray(weights, np.float64)
    if numbers.shape != (parts,) or not (numbers > 0).all() or not np.isfinite(numbers).all():
        raise InvalidArgument(f"{what}: weights are {list(weights)}, wanted {parts} positive numbers")
    return numbers / numbers.sum()


def _hash(key: bytes, part: int) -> bytes:
    return hashlib.blake2b(key, digest_size=8, salt=part.to_bytes(8, "little")).digest()


__all__ = ["Batches", "by_hash", "by_index", "by_size", "measured_speeds", "scale"]

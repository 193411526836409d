"""Keeps a model's buffers and frozen layers equal on all ranks, as DistributedDataParallel does.

All start as rank 0's. The first step compares them, and later the replica check covers the buffers. Only a buffer that
has been found to differ, or a running statistic that is being trained, is broadcast in each step, so a model without
one pays nothing.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from ..base.device_arrays import lacks_storage
from ..comm import Communicator
from ..runtime.environment.settings import on_divergence
from ..runtime.messages.agreement import all_equal, extremes_of
from ..runtime.torch_internals.heap import instances_of
from ..training.state.checksums import divergence
from ..training.state.equal_tensors import digest_of, is_plain
from .broadcast import broadcast_tensors
from .buckets import Named
from .local.shards import is_dtensor, local
from .parameters.untrained import IGNORED, Entry, Layer, find_untrained, late_buffers
from .running_statistics import RunningStatistics

#: Does collective work on the optimizer's communicator, again if a rank is lost in it, and returns its result.
Repeat = Callable[[Callable[[Communicator], Any]], Any]


class _Contents(NamedTuple):
    kind: str  # It has the type and the shape.
    digest: object


class SharedModel:
    """Keeps a model's buffers and frozen layers equal on all ranks.

    Tensors that some rank lacks, or has in another shape, are left alone.

    shares_statistics: the optimizer broadcasts running statistics (such as BatchNorm's) in each step, through
        `statistics`. Otherwise each rank keeps its own during training.
    """

    def __init__(self, caller: str, *, shares_statistics: bool = False) -> None:
        self._shares_statistics = shares_statistics
        self._caller, self._checks_divergence = caller, on_divergence() != "off"
        self._entries: dict[str, Entry] = {}
        self._layers: dict[str, Layer] = {}
        self._meshes: list[object] = []
        self._at_start: dict[str, _Contents] = {}
        self._buffer_copies: list[tuple[Entry, torch.Tensor]] = []
        # These are the same on all ranks.
        self._changing_buffer_keys: list[str] = []  # These buffers are broadcast after each step.
        self._running_statistic_keys: set[str] = set()  # These are the keys of `statistics`.
        self.statistics = RunningStatistics()
        self._differing_frozen: dict[str, _Contents] = {}  # These frozen tensors differed in the first step.
        self._is_comparison_due = self._is_first_step = False

    def broadcast(
        self, comm: Communicator, trained: Sequence[torch.Tensor], given: Sequence[torch.Tensor], root: int = 0
    ) -> None:
        """Broadcasts rank `root`'s buffers and frozen layers, in the model of the `given` parameters. Collective."""
        self._entries, self._layers = find_untrained(trained, given)
        self._meshes = list({getattr(each, "device_mesh", None) for each in given})
        own, differing = self._compare(comm, self._entries)
        keys = [key for key in differing if not self._entries[key].trainable]
        frozen = [self._entries[key].tensor for key in keys if not self._entries[key].is_buffer]
        broadcast_tensors(comm, [each for each in frozen if each is not None], root, local)
        self._broadcast_buffers(comm, [key for key in keys if self._entries[key].is_buffer], root)
        self._at_start = own | {key: differing[key][root] for key in keys}
        self.restart()

    def restart(self) -> None:
        """Makes the next step compare all buffers and frozen layers, as the first step of a joining rank does."""
        self._changing_buffer_keys, self._differing_frozen = [], {}
        self._running_statistic_keys, self.statistics = set(), RunningStatistics()
        self._is_comparison_due = self._is_first_step = True

    def buffers(self) -> Iterator[Named]:
        """Yields the buffers that should be equal between steps, for the replica check."""
        for key, entry in sorted(self._with_late_buffers().items()):
            is_left_out = key in self._running_statistic_keys if self._shares_statistics else entry.is_only_written
            if entry.is_shared and not is_left_out and (memory := self._memory(entry)) is not None:
                yield key, memory

    def note_mismatch(self) -> None:
        """Makes the next step compare the buffers. All ranks call it."""
        self._is_comparison_due = True

    def end_step(self, repeat: Repeat) -> None:
        """Broadcasts the buffers that training changes. Collective.

        Raises MismatchError on all ranks if frozen layers differ.
        """
        if self._differing_frozen:
            self._check_differing_frozen(repeat)
        if self._is_comparison_due:
            self._broadcast_differing(repeat, with_statistics=self._shares_statistics)
        elif self._changing_buffer_keys:
            repeat(lambda comm: self._broadcast_buffers(comm, self._changing_buffer_keys))

    def synchronize(self, repeat: Repeat) -> None:
        """Does what end_step() does, and also broadcasts rank 0's running statistics. Collective."""
        if self._is_comparison_due or self._entries:
            self._broadcast_differing(repeat, with_statistics=True)
        if self._differing_frozen:
            self._check_differing_frozen(repeat)

    def keep_buffers(self) -> None:
        """Copies the buffers that training changes, for kept_buffers()."""
        entries = (
            entry for key, entry in self._entries.items() if entry.is_running or key in self._changing_buffer_keys
        )
        self._buffer_copies = self._clone_entries(entry for entry in entries if entry.is_shared)

    def drop_kept_buffers(self) -> None:
        """Drops the copies of keep_buffers(), because the weights that they belong to were replaced."""
        self._buffer_copies = []

    @contextmanager
    def kept_buffers(self) -> Iterator[None]:
        """Temporarily gives the model the buffers of the last keep_buffers()."""
        present = self._clone_entries(entry for entry, _ in self._buffer_copies)
        for entry, values in self._buffer_copies:
            self._write(entry, values)
        try:
            yield
        finally:
            for entry, values in present:
                self._write(entry, values)

    def _with_late_buffers(self) -> dict[str, Entry]:
        return self._entries | late_buffers(self._layers)

    def _clone_entries(self, entries: Iterable[Entry]) -> list[tuple[Entry, torch.Tensor]]:
        return [(entry, memory.clone()) for entry in entries if (memory := self._memory(entry)) is not None]

    def _broadcast_differing(self, repeat: Repeat, *, with_statistics: bool) -> None:
        def work(comm: Communicator) -> Any:
            self._entries = self._with_late_buffers()
            keys = [key for key, entry in self._entries.items() if entry.is_shared or self._is_first_step]
            own, differing = self._compare(comm, keys, with_statistics=with_statistics)
            self._broadcast_buffers(comm, [key for key in differing if self._entries[key].is_shared])
            return (
                own,
                differing,
                self._find_running_statistics(comm, own, differing) if self._shares_statistics else set(),
            )

        own, differing, self._running_statistic_keys = repeat(work)
        self.statistics = RunningStatistics(self._entries[key] for key in sorted(self._running_statistic_keys))
        self._differing_frozen |= {
            key: own[key] for key in differing if self._checks_divergence and not self._entries[key].is_shared
        }
        changing = (key for key in differing if self._entries[key].is_shared and not self._entries[key].is_running)
        self._changing_buffer_keys = sorted({*self._changing_buffer_keys, *changing} & self._entries.keys())
        self._is_comparison_due = self._is_first_step = False

    def _find_running_statistics(
        self, comm: Communicator, own: dict[str, _Contents], differing: Container[str]
    ) -> set[str]:
        """Returns the keys of the running statistics that any rank trains, or has trained. Collective."""
        keys = [key for key in own if own[key].kind and RunningStatistics.takes(self._entries[key])]
        trained = [
            key
            for key in keys
            if key in self._running_statistic_keys or key in differing or self._entries[key].is_only_written
        ]
        return set().union(*comm.allgather_object(trained)) if keys else set()

    def _check_differing_frozen(self, repeat: Repeat) -> None:
        """Raises MismatchError for a frozen tensor that differed between ranks in the first step. Collective.

        A tensor counts only if some rank still has its initial value, and no rank trains or updates it.
        """
        suspects, self._differing_frozen = self._differing_frozen, {}
        tensors = (entry.tensor for key, entry in self._entries.items() if key in suspects)
        optimizers = instances_of(torch.optim.Optimizer, (each for each in tensors if each is not None))
        held = {id(p) for each in optimizers for group in vars(each).get("param_groups", ()) for p in group["params"]}
        own = {}
        for key, before in suspects.items():
            if (
                (entry := self._entries.get(key))
                and (now := self._contents(entry)) == before
                and not entry.trainable & held
            ):
                own[key] = now, now == self._at_start.get(key, now)

        def work(comm: Communicator) -> None:
            every = comm.allgather_object(own)
            shared = [key for key in own if all(key in each for each in every)]
            if parted := [key for key in shared if any(each[key][1] for each in every)]:
                advice = (
                    "the optimizer does not train it, so freeze and load it before wrapping the optimizer, or list it "
                    f"in the model's {IGNORED} if each rank has its own"
                )
                names = [self._entries[key].name for key in parted]
                raise divergence(self._caller, comm, names, [each[parted[0]][0] for each in every], advice)

        repeat(work)

    def _compare(
        self, comm: Communicator, keys: Iterable[str], *, with_statistics: bool = True
    ) -> tuple[dict[str, _Contents], dict[str, list[_Contents]]]:
        """Compares the buffers and frozen tensors with these keys between ranks.

        Returns this rank's digests, and all ranks' digests of the tensors that differ. A tensor that some rank lacks,
        or has with another dtype or shape, is no longer tracked.
        """
        own = {key: self._contents(self._entries[key], with_statistics=with_statistics) for key in sorted(keys)}
        if all_equal(comm.allreduce(extremes_of(own), "max")):
            return own, {}
        every = comm.allgather_object(own)
        for key in [key for key in own if any(key not in each or each[key].kind != own[key].kind for each in every)]:
            del own[key], self._entries[key]
        by_key = {key: [each[key] for each in every] for key in own}
        return own, {key: all_ for key, all_ in by_key.items() if len({each.digest for each in all_} - {None}) > 1}

    def _contents(self, entry: Entry, *, with_statistics: bool = True) -> _Contents:
        if (memory := self._memory(entry)) is None:
            return _Contents("", None)
        kind = f"{memory.dtype}{list(memory.shape)}"
        if entry.is_only_written and not with_statistics:
            return _Contents(kind, None)
        return _Contents(kind, digest_of(memory) if memory.numel() > 1 else repr(memory.tolist()))

    def _memory(self, entry: Entry) -> torch.Tensor | None:
        """Returns the local memory of a buffer or frozen tensor, or None if it cannot be compared between ranks.

        That is the case if it is unset, lazy, not a plain tensor with storage, or sharded on an unrelated mesh.
        """
        tensor = entry.tensor
        if tensor is None or torch.nn.parameter.is_lazy(tensor):
            return None
        if is_dtensor(tensor) and getattr(tensor, "device_mesh", None) not in self._meshes:
            return None
        memory = local(tensor)
        return memory if is_plain(memory) and not lacks_storage(memory) else None

    def _broadcast_buffers(self, comm: Communicator, keys: list[str], root: int = 0) -> None:
        """Broadcasts the buffers with these keys as one pickled message, since a cache may grow on one rank alone.

        A rank whose buffer has another shape or dtype keeps its own values.
        """
        if not keys:
            return
        memories = (self._memory(self._entries[key]) for key in keys if comm.rank == root)
        sent = comm.broadcast_object([each if each is None else each.to("cpu", copy=True) for each in memories], root)
        for key, values in zip(keys, sent, strict=True):
            if comm.rank != root and values is not None:
                self._write(self._entries[key], values)

    @torch.inference_mode()
    def _write(self, entry: Entry, values: torch.Tensor) -> None:
        """Overwrites a buffer without telling autograd, since a graph that the script has retained may have saved
        it."""
        memory = self._memory(entry)
        if memory is not None and (memory.dtype, memory.shape) == (values.dtype, values.shape):
            distinct = tuple(slice(None if stride else 1) for stride in memory.stride())  # It may be expanded.
            memory.data[distinct].copy_(values[distinct])

"""Shards a ShardedOptimizer's parameters, gradient means and state over ranks, and reshards when ranks are lost."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from typing import Any

import numpy as np
import torch

from ...comm import Communicator
from ...comm.internal import is_invariant, node_of
from ...errors import Error
from ...runtime.membership.backup import ArrayBackups
from ...runtime.membership.confirmation import confirm
from ...runtime.membership.replicas import keepers
from ...runtime.torch_internals.zero_grad import watch_zero_grad
from ...training.gradients.auto.auto_codec import read_choice
from ...training.gradients.loss_scaling import all_finite
from ...training.gradients.reducer import read_entry
from ...training.state.checkpoint import entries_of
from ..broadcast import on_host
from ..buckets import Named, plan
from ..buckets.order import BucketOrder
from ..buckets.queue import BucketQueue
from ..data_parallel import DataParallelOptimizer
from ..modes import intercept_modes
from ..parameters import check_none_added
from ..parameters.hooks import owners_of
from .bucket import BounceBuffers, Layout, Piece, ShardedBucket, bounce_buffers_of, by_elements, by_parameters
from .compressed_bucket import Codecs, CompressedShardedBucket
from .norm import invariant_norm
from .state import Shards
from .state_parts import Elements, Part, State, assemble, missing

VALUES, MEANS = "pycoll.values", "pycoll.means"  # The keys under which these travel in a piece's state.


@dataclass
class Division:
    """One sharding of the buckets and the optimizer's state over the ranks of `comm`."""

    comm: Communicator
    buckets: list[ShardedBucket]
    shards: Shards
    states: dict[torch.Tensor, State]  # The keys are the tensors that the optimizer steps.


class _StepPending(Exception):
    """Raised when other survivors have taken a step that this rank has yet to take."""


class DividedOptimizer(DataParallelOptimizer):
    """The base class of ShardedOptimizer: each rank updates its own shard of the parameters.

    To survive failures, a rank can also update a replica of another rank's shard from the same averaged gradients, so
    that all optimizer state is replicated without being sent.
    """

    _buckets: BucketQueue[ShardedBucket]
    _split: str
    _shards_gradients: bool
    _shards: Shards
    _codecs: Codecs

    def __init__(self, comm: Communicator, on_members: Callable[[list[int]], object] | None) -> None:
        self._rank_bytes: list[int] = []  # Each rank's bytes so far, if whole parameters are assigned.
        self._members: list[int] = []  # The members that hold the present shards.
        self._has_full_gradients = False  # This rank has the whole averaged gradients, not only its pieces.
        self._has_unapplied_means = False  # The pieces have means that no step has applied yet.
        self._used: set[int] = set()  # The ids of the parameters that would still have a gradient in one process.
        self._zeroed: set[int] = set()  # Those of them whose gradient zero_grad() has zeroed. An optimizer steps them.
        self._overflowed = False  # Some rank's last means of scaled gradients are not finite.
        self._mode: str | None = None  # "eval" or "train", whichever the wrapped optimizer is known to be in
        self._versions = 0  # The sum of the parameters' version counters after the last step.
        self._edits_differ = False  # Since then, the script has written to parameters on some ranks only.
        super().__init__(comm, self._codecs.reducer, on_members)
        self._order = BucketOrder(self._parameters)
        self._start()
        intercept_modes(self.optimizer, self._switch_mode)
        watch_zero_grad(_note_zero_grad)

    # Buckets.

    def _add_trained(self, trained: list[Named]) -> None:
        self._sharded_over, self._members = self._comm, self._comm.members
        self._rank_bytes = self._rank_bytes or [0] * self._comm.size
        group_of = {id(p): g for g, group in enumerate(self.param_groups) for p in group["params"]}
        planned = plan(
            trained, self._bucket_bytes, lambda p: (group_of[id(p)], p.dtype, *map(bool, self._codecs.of(p)))
        )
        layouts = [self._layout_of([parameter for _, parameter in members]) for members in planned]
        buffers_of = bounce_buffers_of(self._comm, planned, layouts) if self._shards_gradients else {}
        buckets = [
            self._make_bucket(members, layout, buffers_of.get(members[0][1].dtype))
            for members, layout in zip(planned, layouts, strict=True)
        ]
        self._shards.add(buckets)
        self._buckets.extend(buckets)
        self._order.add()
        self._hooks.add(parameter for _, parameter in trained)

    def _sort_launches(self) -> None:
        """Makes buckets launch in the order in which their gradients arrive. No shard moves, so no result changes."""
        self._buckets.launch_in_order(_launch_key(self._order.named()))

    def _plan_launches(self, named: list[Named]) -> list[list[Named]]:
        buckets = sorted(self._buckets, key=_launch_key(named))
        return [[(entry.name, entry.parameter) for entry in bucket.entries] for bucket in buckets]

    def _layout_of(self, parameters: list[torch.Tensor]) -> Layout:
        block = self._codecs.block(parameters[0])
        if self._split == "elements":
            return by_elements(parameters, self._comm.size, block)
        return by_parameters(parameters, self._rank_bytes, block)

    def _make_bucket(self, members: list[Named], layout: Layout, buffers: BounceBuffers | None = None) -> ShardedBucket:
        buffers = buffers or BounceBuffers(self._comm, layout.count, members[0][1], 1)
        keeper_of = keepers(node_of(self._comm)) if self.goes_on and self._comm.size > 1 else []
        arguments = self._comm, members, layout, buffers, not self._shards_gradients, keeper_of
        if any(self._codecs.of(members[0][1])):
            return CompressedShardedBucket(*arguments, codecs=self._codecs)
        return ShardedBucket(*arguments)

    def _compressed(self) -> list[CompressedShardedBucket]:
        return [bucket for bucket in self._buckets if isinstance(bucket, CompressedShardedBucket)]

    def residuals(self) -> list[torch.Tensor]:
        """Returns this rank's error feedback residuals, as flat tensors (not copies).

        With a quantizing codec and a GradScaler, they are multiplied by the loss scale.
        """
        return self._codecs.store.tensors()

    # A step.

    def _note_zero_grad(self, ids: set[int], *, set_to_none: bool) -> None:
        """Records a zero_grad() call of the optimizer or of a module for the parameters with these ids.

        That call itself finds no gradients to clear, since gradients are None once they have been sent.
        """
        if set_to_none:
            self._used -= ids
        self._zeroed = (self._zeroed | ids) & self._used

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        if self._buckets.is_averaged and not self._has_full_gradients:
            raise Error("backward() between clip_grad_norm_() and step(): call step() or zero_grad() first")
        if self._group.recovery:
            self._group.recovery.note_gradient()
        self._reducer.note_gradient()
        if self._buckets.receive(parameter):
            while self._buckets.is_next_full:
                self._buckets.launch_next()  # It starts a reduce-scatter in the background.

    def _average(self) -> None:
        self._group.check_open()
        if self._buckets.is_averaged:
            return
        self._parameters.check_frozen(self._group.caller)
        if self._buckets:
            known, groups = self._parameters.known, len(self._shards.of_groups)
            check_none_added(self._group.caller, self._comm.rank, self.optimizer, known, groups)
        for bucket in self._buckets:
            bucket.check_untouched()
        self._finish_round()

    def _finish_round(self) -> None:
        self._finish_buckets()
        self._buckets.end_round()
        self._group.end_round()
        if self._order.end_round(self._plan_launches):
            self._sort_launches()

    @torch.no_grad()
    def _finish_buckets(self) -> None:
        self._reducer.begin_pass()
        self._overflowed = True  # It stays so unless the round completes.
        try:
            self._group.run_round(self._scatter, self._rewind)
        finally:
            self._reducer.end_pass(has_overflowed=self._overflowed)

    def _rewind(self) -> None:
        self._buckets.rewind()
        self._clear_gradients()

    def _scatter(self) -> None:
        """Reduce-scatters the gradients, so that each rank gets the mean for the shards that it owns or replicates."""
        self._buckets.launch_rest()
        self._group.after_launches()
        self._order.post(self._comm, self._buckets.arrived)
        entries = [entry for bucket in self._buckets for entry in bucket.entries]
        is_edited = self._versions != self._sum_of_versions()
        flags = self._shards.stale, self._overflows(), is_edited, not is_edited
        own = (
            each.present or (id(each.parameter) in self._zeroed and each.parameter.requires_grad) for each in entries
        )
        present = np.array([*own, *flags], np.uint8)
        agreement = self._comm.allreduce(present, "max", wait=False)
        for bucket in self._buckets:
            bucket.wait()
        with self._reducer.untimed():
            agreement.wait()
            self._order.wait()
        *somewhere, stale, overflowed, edited, unedited = present.tolist()
        self._overflowed, self._edits_differ = bool(overflowed), bool(edited and unedited)
        for entry, found in zip(entries, somewhere, strict=True):
            entry.present = bool(found)
        self._used, self._zeroed = {id(entry.parameter) for entry in entries if entry.present}, set()
        for bucket in self._buckets:
            bucket.finish()
        for work in [work for bucket in self._buckets for work in bucket.copy_means()]:
            work.wait()
        if stale and self.goes_on:
            self._refresh_copies()
        self._has_full_gradients, self._has_unapplied_means = False, True

    def _sum_of_versions(self) -> int:
        return sum([parameter._version for _, parameter in self._parameters.trained])

    def _overflows(self) -> bool:
        """Returns whether this rank's shard of the averaged, loss-scaled gradients is not finite.

        A GradScaler then skips the step, so the residuals must be rolled back. False if the reducer needs no check.
        """
        if not self._reducer.checks_overflow:
            return False
        for bucket in self._buckets:
            bucket.wait()
        return not all_finite(piece.mean for bucket in self._buckets for piece in bucket.pieces)

    @torch.no_grad()
    def _step(self, closure: Callable[[], Any] | None) -> Any:
        self._reattach_parameters()
        if self._edits_differ:
            self._group.doubt_weights()
        self._group.check_weights(self._parameters.trained)  # The gather would make one model of the ranks' shards.
        if self._has_full_gradients:
            self._reload_gradients()
        for bucket in self._buckets:
            bucket.begin_update()
        with self._shards.as_parameters():
            result = self.optimizer.step() if closure is None else self.optimizer.step(closure)
        self._has_unapplied_means = False
        self._reshard()  # Others may have waited for this rank's step, before they reshard.
        self._repeat_gather(self._gather, means=False)
        for bucket in self._buckets:
            for entry in bucket.entries:
                entry.parameter.grad = None
        self._buckets.is_averaged = False
        self._group.end_step(self._parameters.trained)
        self._versions = self._sum_of_versions()
        self._clear_gradients()
        reducer = self._reducer
        reducer.count_step()
        reducer.end_step()
        if reducer.auto:
            reducer.adapt(lambda work: work._replace(scatters=True), self._group.repeat)
        return result

    @torch.no_grad()
    def _switch_mode(self, mode: str, switch: Callable[[], Any]) -> Any:
        """Runs a schedule-free optimizer's eval() or train() on the parameter shards, for which it has its state.

        If the mode changes, it then all-gathers the parameters, and so is collective.
        """
        if not self._buckets:
            return switch()
        self._reattach_parameters()
        with self._shards.as_parameters():
            result = switch()
        if mode != self._mode:  # Trainers call train() before every step.
            self._repeat_gather(self._gather, means=False)
        self._mode = mode
        return result

    def _repeat_gather(self, gather: Callable[[], None], *, means: bool) -> None:
        """Runs the all-gather `gather`, and repeats it if a rank is lost and on_failure is "continue".

        It first backs up the GPU chunks that this rank replicates. A gather normally overwrites them with equal values,
        but a kernel that gives up on a lost rank corrupts the only copy of that rank's chunk.

        means: the gather is of averaged gradients, not of parameters.
        """
        kept = ArrayBackups()

        def work() -> None:
            kept.keep([chunk for bucket in self._buckets for chunk in bucket.replicas(means=means) if chunk.is_cuda])
            gather()

        self._group.repeat(work, lambda _: kept.restore())

    def _gather(self) -> None:
        """All-gathers the parameters, and waits."""
        for work in [bucket.gather() for bucket in self._buckets]:
            if work is not None:
                work.wait()

    def _gather_gradients(self) -> None:
        for bucket in self._buckets:
            bucket.gather_gradients()

    def _norm(self, kind: float) -> torch.Tensor:
        """Returns the norm of all averaged gradients, which is the same on every rank."""
        if is_invariant(self._comm) and self._buckets:
            shards = [(piece.entry.name, piece.own.grad) for piece in self._shards if piece.own.grad is not None]
            # The type must not depend on which parameters this rank has pieces of.
            firsts = [bucket.entries[0].parameter for bucket in self._buckets]
            dtype = reduce(torch.promote_types, (first.real.dtype for first in firsts))
            return firsts[0].new_tensor(invariant_norm(self._comm, shards, float(kind)), dtype=torch.float64).to(dtype)
        means = [piece.own.grad for piece in self._shards if piece.own.grad is not None]
        # A zero of the right type.
        means = means or [bucket.entries[0].parameter.new_zeros(1) for bucket in self._buckets][:1]
        norm = torch.nn.utils.get_total_norm(means, kind)
        norms = self._comm.allgather(norm.to(torch.float64).reshape(1))
        return torch.linalg.vector_norm(norms, kind).to(norm.dtype)

    def _reload_gradients(self) -> None:
        for bucket in self._buckets:
            bucket.reload_gradients()

    def _clear_gradients(self) -> None:
        """Sets .grad to None for the parameter shards that this rank updates or replicates."""
        self._has_full_gradients = self._has_unapplied_means = False
        for piece in self._shards.all():
            piece.own.grad = None

    # When ranks are lost.

    def move(self, comm: Communicator) -> None:
        """Reshards parameters and state over the communicator `comm`. Collective over `comm`. Newcomers switch from a
        single-rank communicator. After a PeerFailed, the survivors call this again."""
        before = self._comm.members[self._comm.rank]
        if self._comm.size == 1 and comm.members[comm.rank] != before:
            self._members = []  # No rank needs a newcomer's shards.
        self._reattach_parameters()
        super().move(comm)
        if auto := self._reducer.auto:
            auto.restart()
        self._mode = None  # Newcomers do not know it, and all ranks must gather alike.
        self._order.state = self._comm.broadcast_object(self._order.state, 0)
        division = self._divide()
        confirm(self._comm)  # Otherwise the survivors of a loss might have parts of two divisions.
        self._apply_division(division)

    def common_state(self) -> Any:
        """Returns what a joining rank must load: the group options and, with a codec, its step count and settings.

        move() transfers all other state.
        """
        groups = self._shards.groups()
        if not self._codecs:
            return groups
        reducer = self._reducer
        own = {"step": reducer.store.step, "feedback": reducer.state_dict(), **reducer.auto_entry()}
        return {"groups": groups, **own}

    def load_common_state(self, state: Any) -> None:
        """Loads another rank's common_state()."""
        if isinstance(state, dict):
            reducer, entries = self._reducer, entries_of(state, self._comm.rank)
            reducer.load_state_dict(read_entry(entries))
            if reducer.auto:
                reducer.auto.resume_averaging(read_choice(entries))
            state, self._codecs.store.step = state["groups"], state["step"]
        for group, options in zip(self.param_groups, state, strict=True):
            group.update({**options, "params": group["params"]})

    def _regroup(self, comm: Communicator) -> None:
        self._group.use(comm)
        self._reshard()

    def _reshard(self) -> None:
        """Reshards parameters and optimizer state if the communicator has changed.

        If other ranks have stepped and this one has not, it does nothing, and is called again after the step.
        """
        with suppress(_StepPending):
            while self._sharded_over is not self._comm:
                recovery = self._group.recovery
                assert recovery  # Nothing else changes the communicator.
                self._apply_division(
                    recovery.run(self._divide_in_step, lambda _: self._reattach_parameters(), self._group.use)
                )

    def _apply_division(self, division: Division) -> None:
        self._reducer.connect(division.comm)
        self._buckets.replace(division.buckets)
        self._sort_launches()
        self._shards = division.shards
        self._sharded_over, self._members = division.comm, division.comm.members
        self._shards.give(self._shards.groups(), division.states, copies=True)

    def _divide_in_step(self) -> Division:
        """Reshards once all ranks are at the same step. Raises _StepPending if this rank must take its step first."""
        while True:
            unapplied = self._comm.allgather(np.array([self._has_unapplied_means]))
            if unapplied.all() or not unapplied.any():
                return self._divide()
            if self._has_unapplied_means:
                raise _StepPending

    def _reattach_parameters(self) -> None:
        for bucket in self._buckets:
            bucket.reattach_parameters()

    def _divide(self) -> Division:
        """Returns a new sharding over the present ranks. Lost ranks' shards come from their replicas. Collective."""
        self._rank_bytes = [0] * self._comm.size
        lost = {rank for rank, member in enumerate(self._members) if member not in self._comm.members}
        division = Division(self._comm, [], Shards(self.optimizer), {})
        number = self._shards.numbers()
        for bucket in self._buckets:
            bucket.make_exact()
            mine = [*bucket.pieces, *(piece for piece in bucket.copies if piece.rank in lost)]
            parts = self._allgather_pieces(mine if self._members else [])
            for entry in bucket.entries:
                parameter, own_parts = entry.parameter, parts.get(number[id(entry.parameter)], [])
                if missing(own_parts, 0, parameter.numel()):
                    ranks = ", ".join(str(self._members[rank]) for rank in sorted(lost))
                    raise Error(
                        f"{type(self).__name__}: ranks {ranks} are lost, and with them every replica of the state "
                        f"of parameter '{entry.name}'; restart from a snapshot"
                    )
                values = [(begin, end, {VALUES: state[VALUES]}) for begin, end, state in own_parts]
                whole = assemble(values, Elements(parameter), 0, parameter.numel())
                parameter.detach().copy_(whole[VALUES])
            division.buckets.append(self._divide_bucket(bucket))
            division.states.update(_assemble_states(division.buckets[-1], parts, number))
        division.shards.add(division.buckets)
        return division

    def _divide_bucket(self, old: ShardedBucket) -> ShardedBucket:
        """Returns a bucket of the same parameters, sharded over the present ranks. It keeps any gathered gradients."""
        members = [(entry.name, entry.parameter) for entry in old.entries]
        bucket = self._make_bucket(members, self._layout_of([parameter for _, parameter in members]))
        for entry, before in zip(bucket.entries, old.entries, strict=True):
            entry.present = before.present
            if entry.parameter.grad is before.view:
                entry.parameter.grad = entry.view.copy_(before.view)
        return bucket

    def _allgather_pieces(self, pieces: Iterable[Piece]) -> dict[int, list[Part]]:
        """All-gathers the values, optimizer state and unapplied mean gradients of parameter shards. Collective.

        Returns all ranks' shards, keyed by their parameter's index in state_dict().
        """
        number, mine = self._shards.numbers(), []
        for piece in pieces:
            state = {VALUES: piece.own.detach(), **self.optimizer.state.get(piece.own, {})}
            if self._has_unapplied_means and piece.own.grad is not None:
                state[MEANS] = piece.own.grad
            mine.append((number[id(piece.entry.parameter)], (piece.begin, piece.end, on_host(state))))
        parts: dict[int, list[Part]] = {}
        for index, part in (each for of_rank in self._comm.allgather_object(mine) for each in of_rank):
            parts.setdefault(index, []).append(part)
        return parts

    def _refresh_copies(self) -> None:
        """Copies each shard's optimizer state to its replica, after some ranks have loaded a checkpoint. Collective."""
        number = self._shards.numbers()
        states = {piece.own: self.optimizer.state.get(piece.own, {}) for piece in self._shards}
        for bucket in self._buckets:
            for work in bucket.copy_lags():
                work.wait()
            parts = self._allgather_pieces(bucket.pieces)
            assembled = _assemble_states(bucket, parts, number)
            states.update({piece.own: assembled[piece.own] for piece in bucket.copies})
        self._shards.give(self._shards.groups(), states, copies=True)


def _note_zero_grad(module: torch.nn.Module, set_to_none: bool) -> None:
    for owner, own in owners_of(list(module.parameters())).items():
        if isinstance(owner, DividedOptimizer):
            owner._note_zero_grad(set(map(id, own)), set_to_none=set_to_none)


def _launch_key(named: list[Named]) -> Callable[[ShardedBucket], int]:
    """Returns a key that sorts buckets by when they fill, if gradients arrive in the reverse order of `named`."""
    places = {id(parameter): -i for i, (_, parameter) in enumerate(named)}
    return lambda bucket: max(places[id(entry.parameter)] for entry in bucket.entries)


def _assemble_states(
    bucket: ShardedBucket, parts: dict[int, list[Part]], number: dict[int, int]
) -> dict[torch.Tensor, State]:
    """Returns the optimizer state of each parameter shard that this rank updates or replicates in the bucket.

    If `parts` holds averaged gradients, it also sets the shards' .grad.

    parts: all ranks' shards, by parameter index.
    number: each parameter's index, by its id.
    """
    states = {}
    for piece in (*bucket.pieces, *bucket.copies):
        parameter = piece.entry.parameter
        state = assemble(parts[number[id(parameter)]], Elements(parameter), piece.begin, piece.end)
        del state[VALUES]
        if MEANS in state:
            piece.own.grad = piece.mean.copy_(state.pop(MEANS))
        states[piece.own] = state
    return states

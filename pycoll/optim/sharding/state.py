"""Shards, saves and loads the state of an optimizer that steps shards of parameters."""

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from ...errors import InvalidArgument
from ...training.state.checkpoint import check_groups, check_rank, entries_of
from ...training.state.state_dicts import Entries
from .bucket import Piece, ShardedBucket
from .state_parts import Elements, Part, State, assemble, missing


class Shards:
    """The parameter shards (Piece objects) that this rank updates, and the torch optimizer that holds their state."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self.of_groups: list[list[Piece]] = []
        self.copies: list[list[Piece]] = []  # By group, the other ranks' pieces that this rank also updates.
        self.stale = False  # The state of the copies differs from their owners'.

    def __iter__(self) -> Iterator[Piece]:
        return (piece for pieces in self.of_groups for piece in pieces)

    def all(self) -> Iterator[Piece]:
        """Yields this rank's own parameter shards, and its replicas of other ranks' shards."""
        return (piece for pieces in (*self.of_groups, *self.copies) for piece in pieces)

    def add(self, buckets: Iterable[ShardedBucket]) -> None:
        """Adds the parameter shards of new buckets, and any parameter groups that the optimizer has gained."""
        groups = self._optimizer.param_groups
        for known in (self.of_groups, self.copies):
            known += [[] for _ in groups[len(known) :]]
        group_of = {id(parameter): g for g, group in enumerate(groups) for parameter in group["params"]}
        for bucket in buckets:
            group = group_of[id(bucket.entries[0].parameter)]
            self.of_groups[group] += bucket.pieces
            self.copies[group] += bucket.copies

    @contextmanager
    def as_parameters(self, copies: bool = True) -> Iterator[None]:
        """Temporarily replaces the parameters in the optimizer's groups by this rank's shards of them.

        copies: include the replicas of other ranks' shards.
        """
        whole = [group["params"] for group in self._optimizer.param_groups]
        for g, group in enumerate(self._optimizer.param_groups):
            group["params"] = [piece.own for piece in [*self.of_groups[g], *(self.copies[g] if copies else [])]]
        try:
            yield
        finally:  # load_state_dict() has made the groups anew
            for group, params in zip(self._optimizer.param_groups, whole, strict=True):
                group["params"] = params

    def cut_state(self) -> None:
        """Replaces the optimizer's state for whole parameters by the slices that belong to this rank's shards."""
        state = self._optimizer.state
        for piece in self.all():
            parameter = piece.entry.parameter
            if whole := state.get(parameter):
                part = (0, parameter.numel(), whole)
                state[piece.own] = assemble([part], Elements(parameter), piece.begin, piece.end)
        for group in self._optimizer.param_groups:
            for parameter in group["params"]:
                state.pop(parameter, None)

    def numbers(self) -> dict[int, int]:
        """Returns each parameter's number in state_dict(), by its id."""
        parameters = [parameter for group in self._optimizer.param_groups for parameter in group["params"]]
        return {id(parameter): i for i, parameter in enumerate(parameters)}

    def groups(self) -> list[dict[str, Any]]:
        """Returns the optimizer's groups as torch's state_dict() has them: parameters are numbered."""
        number = self.numbers()
        return [{**group, "params": [number[id(p)] for p in group["params"]]} for group in self._optimizer.param_groups]

    def parts(self, pieces: Iterable[Piece]) -> dict[int, Part]:
        """Returns (begin, end, optimizer state) for each of these shards, by its parameter's index in state_dict()."""
        number, state = self.numbers(), self._optimizer.state
        return {
            number[id(piece.entry.parameter)]: (piece.begin, piece.end, dict(state.get(piece.own, {})))
            for piece in pieces
        }

    def load(self, states: Sequence[dict[str, Any]], rank: int) -> None:
        """Loads the optimizer state of this rank's shards from the ranks' state_dicts, or from one unsharded one."""
        if "shards" in states[0]:
            parts = by_parameter([state["shards"] for state in states])
        else:
            counts = [p.numel() for group in self._optimizer.param_groups for p in group["params"]]
            parts = {i: [(0, counts[i], state)] for i, state in states[0]["state"].items()}
        own_states: dict[torch.Tensor, State] = {}
        number = self.numbers()
        for piece in self:
            parameter = piece.entry.parameter
            own = parts.get(number[id(parameter)], [])
            if own and (lacks := missing(own, piece.begin, piece.end)):
                raise InvalidArgument(
                    f"load_state_dict: rank {rank} is missing the state of {lacks} elements of parameter "
                    f"'{piece.entry.name}', wanted a list of all ranks' states, or a full one"
                )
            own_states[piece.own] = assemble(own, Elements(parameter), piece.begin, piece.end)
        self.give(states[0]["param_groups"], own_states, copies=False)

    def give(self, options: Sequence[dict[str, Any]], states: Mapping[torch.Tensor, State], copies: bool) -> None:
        """Loads parameter group options, and the state of each parameter shard, into the optimizer.

        copies: `states` also covers the replicas of other ranks' shards. If False, the replicas are marked stale.
        """
        self.stale = not copies
        with self.as_parameters(copies):
            own = [group["params"] for group in self._optimizer.param_groups]
            number = {parameter: i for i, parameter in enumerate(itertools.chain(*own))}
            groups = [
                {**group, "params": [number[p] for p in params]} for group, params in zip(options, own, strict=True)
            ]
            state = {number[parameter]: state for parameter, state in states.items() if state}
            self._optimizer.load_state_dict({"state": state, "param_groups": groups})


def by_parameter(ranks: Sequence[dict[int, Part]]) -> dict[int, list[Part]]:
    """Regroups each rank's {parameter index: shard} into {parameter index: shards}, omitting shards without state."""
    parts: dict[int, list[Part]] = {}
    for own in ranks:
        for index, part in own.items():
            if part[2]:
                parts.setdefault(index, []).append(part)
    return parts


def _check_layout(saved: Entries, sharded: bool) -> None:
    """Raises InvalidArgument if a saved state is damaged, or is from a later release.

    sharded: it should be one rank's ShardedOptimizer.state_dict(), not a plain torch optimizer's state_dict().
    """
    if sharded:
        check_rank(saved.versioned())
    elif "pycoll" in saved.state:
        saved.part("pycoll").versioned()
    count = sum(check_groups(saved))
    parts = saved.part("shards" if sharded else "state")
    for i, part in parts.state.items():
        if i not in range(count):
            raise saved.damaged(f"it has state of parameter {i!r}, but only {count} parameters")
        if not sharded:
            parts.part(i)
        elif (
            not isinstance(part, (tuple, list))
            or len(part) != 3
            or not all(map(isinstance, part, (int, int, dict), strict=True))
        ):
            raise parts.wrong(i, "the first element, the end and the state of a shard")


def check_saved(states: Sequence[dict[str, Any]], mine: dict[str, Any]) -> None:
    """Raises InvalidArgument if the saved `states` are damaged, or do not cover this rank's groups and shards.

    mine: this rank's current state_dict().
    """
    for state in states:
        _check_layout(entries_of(state, mine["rank"]), "shards" in states[0] or "state" not in states[0])
    saved = states[0]
    got, wanted = ([len(group["params"]) for group in state["param_groups"]] for state in (saved, mine))
    if got != wanted:
        raise InvalidArgument(f"load_state_dict: got groups of {got} parameters, wanted {wanted}")
    if "shards" not in saved or [state["rank"] for state in states] == list(range(saved["ranks"])):
        return
    ranges = [{i: part[:2] for i, part in state["shards"].items()} for state in (saved, mine)]
    same = all(saved[key] == mine[key] for key in ("rank", "ranks"))
    if len(states) > 1 or not same or ranges[0] != ranges[1]:
        raise InvalidArgument(
            f"load_state_dict: rank {mine['rank']} of {mine['ranks']} got the state of rank "
            f"{', '.join(str(state['rank']) for state in states)} of {saved['ranks']}, which is sharded differently; "
            "pass a list of all ranks' states, in rank order, or a full one"
        )

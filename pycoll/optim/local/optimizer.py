"""The base class of optimizers whose ranks take many local steps between synchronizations."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

import torch

from ...base.arguments import check_name
from ...base.migrations import lift_local_steps
from ...codec.parse import named
from ...comm import Communicator, ContinuingCommunicator, init
from ...comm.continuing import recovery_of
from ...errors import InvalidArgument
from ...runtime.environment.settings import on_divergence
from ...runtime.membership.lineage import lineage_of
from ...runtime.messages.agreement import agreement
from ...runtime.monitor.journal import journal
from ...training.gradients.saved import inherited
from ...training.state.checkpoint import (
    check_rank,
    check_residuals,
    check_torch_state,
    dicts_in,
    entries_of,
    states_of,
    warn_of_loss,
)
from ...training.state.state_dicts import VERSION
from ..buckets import Named
from .fragment import OuterOptimizer
from .model_averaging import ModelAveragingOptimizer
from .rounds import Rounds
from .shards import communicator_of, is_mesh
from .synchronizer import Synchronizer
from .update_rule import UpdateRule

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


class LocalOptimizer(ModelAveragingOptimizer):
    """An optimizer that takes `sync_every` local steps, then applies the mean change by an outer optimizer."""

    _takes_shards = True

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: Iterable[Named] | None,
        comm: Communicator | DeviceMesh | None,
        rounds: Rounds,
        outer_optimizer: OuterOptimizer,
        on_failure: str,
        on_members: Callable[[list[int]], object] | None,
    ) -> None:
        caller = type(self).__name__
        with ExitStack() as stack:
            if is_mesh(comm):
                comm = stack.enter_context(closing(communicator_of(comm)))
            ranks = init() if comm is None else cast("Communicator", comm)
            with agreement(ranks, caller) as facts:
                rounds = replace(rounds, codec=named(rounds.codec))
                facts.update(rounds.facts(caller))
                facts["on_failure"] = check_name(caller, "on_failure", on_failure, ("raise", "continue"))
                facts["PYCOLL_REPLICA_CHECK"] = on_divergence()
                facts.update(self._set_up(optimizer, named_parameters, rounds.codec))
                if self._position and on_failure == "continue":
                    raise InvalidArgument(
                        f'{caller}: on_failure is "continue", wanted "raise" for DTensors, whose mesh cannot lose ranks'
                    )
            self.goes_on = on_failure == "continue"
            super().__init__(ranks)
        ranks_at_start = self._comm.size
        if self.goes_on:
            self._comm = cast("Communicator", ContinuingCommunicator(self._comm, on_members))
        self._restored_parameters = False
        self._rule = UpdateRule(rounds, optimizer, ranks_at_start)
        trained = [(self._names[id(parameter)], parameter) for parameter in self._trained]
        try:
            self._synchronizer = Synchronizer(
                caller, self._comm, optimizer, trained, self._model, rounds, outer_optimizer, self._rule
            )
        except Exception:
            self._comm.close()
            raise
        self._fragments, self._resets = self._synchronizer.fragments, self._synchronizer.resets
        self._options = self._synchronizer.options
        self._model.keep_buffers()
        journal().systems.add(self)

    def _before_step(self, closure: Callable[[], Any] | None) -> None:
        if self._restored_parameters and any(resets.watch.is_not_as_saved() for resets in self._resets):
            cause = "continues without its own saved parameters, which were overwritten after the optimizer was loaded"
            advice = "torch.distributed.checkpoint keeps one model for all ranks, so load the model first"
            warn_of_loss(type(self).__name__, self._comm.rank, f"{cause}; {advice}")
        self._restored_parameters = False
        is_idle = closure is None and all(parameter.grad is None for parameter in self._trained)
        is_local = self._synchronizer.is_next_step_local
        for resets in self._resets:
            resets.follow_edits(is_step=True, is_idle=is_idle, is_local=is_local)

    def _communicate(self) -> None:
        self._synchronizer.advance(self.own_options)
        for resets in self._resets:
            resets.watch.record()

    def synchronize(self) -> None:
        """Gives all ranks the same parameters, and rank 0's buffers. A round then begins. Collective.

        If ranks have stepped since the last synchronization, this ends the round early with a regular outer step, which
        changes the course of training. Otherwise the models are already identical and nothing changes, so evaluate at
        those points: after every `sync_every` steps (without fragments, delay and alpha), or after another
        synchronize().
        """
        self._check_parameters()
        self._reshard()
        for resets in self._resets:
            resets.follow_edits(is_step=False)
            resets.follow_freezes(is_step=False)
        self._synchronizer.end_round(self.own_options)
        for resets in self._resets:
            resets.watch.record()

    @contextmanager
    def global_parameters(self) -> Iterator[None]:
        """Temporarily gives the model the parameters of the last synchronization, to evaluate or save it.

        Do not step inside the context. Unlike synchronize(), it sends nothing and does not change the course of
        training. It waits for fragments in flight, and keeps a copy of this rank's own parameters meanwhile. The
        model's buffers are those that this rank had at that synchronization.
        """
        wait_for_fragments(self)
        self._reshard()
        with ExitStack() as stack:
            stack.callback(self._reshard)
            is_loaded = any(resets.watch.replaced(resets.pinned) for resets in self._resets)
            if self._synchronizer.steps and not (self._synchronizer.has_just_merged or is_loaded):
                stack.enter_context(self._model.kept_buffers())
            for fragment in self._fragments:
                stack.enter_context(fragment.using_global())
            yield

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`. Collective over `comm`; a newcomer then loads a common_state()."""
        ranks = self._comm
        if not isinstance(ranks, ContinuingCommunicator):
            return super().move(comm)  # It raises InvalidArgument.
        wait_for_fragments(self)
        self._options.wait()
        recovery_of(ranks).follow(lineage_of(ranks).move(comm))
        self._synchronizer.restart()
        return None

    def residuals(self) -> list[torch.Tensor]:
        """Returns this rank's error feedback residuals, as one flat tensor per fragment (not copies)."""
        return [fragment.residual for fragment in self._fragments if fragment.residual is not None]

    def common_state(self) -> Any:
        """Returns the state_dict without residuals, which differ between ranks."""
        state = self.state_dict()
        for fragment in state["pycoll"]["fragments"]:
            fragment["residual"] = None
        return state

    def state_dict(self) -> dict[str, Any]:
        """Returns the wrapped optimizer's state and, under the key ``"pycoll"``, the global parameters, the outer
        optimizers' state and the residuals. It differs between ranks, so each rank saves its own. Waits for fragments
        in flight, which resume from that point after loading."""
        self._options.receive_flags()
        steps = self._synchronizer.steps
        own = {"version": VERSION, "rank": self._comm.rank, "ranks": self._comm.size, "steps": steps}
        shard = {"shard": self._position} if self._position else {}
        return self._state_with({**own, **shard, "fragments": [fragment.state_dict() for fragment in self._fragments]})

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads a state_dict(), a list of all ranks' state_dicts, or a full_state_dict(). Load the model yourself.

        A list or a full state may come from a different number of ranks: the mean of the residuals over ranks stays as
        it was. Raises InvalidArgument if the fragments differ, or if the state is damaged, from a later release, or
        from a plain optimizer.
        """
        self._restored_parameters = self._restore(state_dict, self._load)

    def _load(self, state_dict: dict[str, Any]) -> None:
        caller, rank, ranks = type(self).__name__, self._comm.rank, self._comm.size
        states = self._states_of_own_shard(states_of(state_dict))
        parts = [self._validated_pycoll_entry(state) for state in states]
        for part in parts:
            by_number = enumerate(fragment["residual"] for fragment in part["fragments"])
            part["residuals"] = {str(i): residual for i, residual in by_number if residual is not None}
        if self.residuals():
            check_residuals(caller, rank, ranks, parts)
        elif any(part["residuals"] for part in parts):
            warn_of_loss(caller, rank, "drops the saved residuals, because it has no codec with error feedback")
        residuals = inherited(rank, ranks, parts, "residuals")
        own = parts[rank % len(parts)]
        self.optimizer.load_state_dict(states[rank % len(states)])
        self._synchronizer.steps = own["steps"]
        self._model.drop_kept_buffers()
        self._options.receive_flags()  # Otherwise they would be taken for those of the loaded round.
        for i, (fragment, saved) in enumerate(zip(self._fragments, own["fragments"], strict=True)):
            fragment.load_state_dict(saved, residuals.get(str(i)))

    def _states_of_own_shard(self, states: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Returns the states of the ranks that held this rank's shard. Raises InvalidArgument if there is none."""
        shards = [self._pycoll_entry(state, "fragments").get("shard", "") for state in states]
        if self._position not in shards:
            got, wanted = (f"shard {each}" if each else "whole parameters" for each in (shards[0], self._position))
            raise InvalidArgument(f"{type(self).__name__}: the state is of {got}, wanted {wanted}")
        return [state for state, shard in zip(states, shards, strict=True) if shard == self._position]

    def _validated_pycoll_entry(self, state: dict[str, Any]) -> dict[str, Any]:
        """Returns a copy of one rank's entry "pycoll". Raises InvalidArgument unless the whole state can be loaded."""
        whole = entries_of(state, self._comm.rank)
        check_torch_state(whole)
        watches = [resets.watch.state_dict() for resets in self._resets]
        own = whole.within("pycoll", lift_local_steps(state["pycoll"], self._rule.ranks, watches))
        check_rank(own)
        own.whole("steps")
        fragments = dicts_in(own, "fragments", 0)
        for saved in fragments:
            if not torch.is_tensor(shared := saved.get("shared")) or shared.dim() != 1:
                raise saved.wrong("shared", "a flat tensor")
        counts = [saved.get("shared").numel() for saved in fragments]
        wanted = [fragment.shared.numel() for fragment in self._fragments]
        if counts != wanted:
            raise InvalidArgument(
                f"{type(self).__name__}: the state has fragments of {counts} elements, wanted {wanted}"
            )
        for fragment, saved in zip(self._fragments, fragments, strict=True):
            fragment.check(saved)
        return dict(own.state)

    def stats(self) -> dict[str, Any]:
        """Returns this rank's ``comm.stats`` for the pseudo-gradient communicator, including wire bytes.

        ``"fragments"`` lists each fragment's ``elements``, ``rounds`` and ``residual_norm``.
        """
        return {**super().stats(), "fragments": [fragment.stats() for fragment in self._fragments]}

    def close(self) -> None:
        """Ends the round, as synchronize() does, and closes the communicator. Collective.

        The wrapped optimizer stays usable. It only closes after a failure, while an exception is being handled, and
        with on_failure="continue", where one rank may leave alone.
        """
        try:
            if self._has_open_round and not (self.goes_on or self._comm.closed or self._comm.failed or sys.exception()):
                self.synchronize()
        finally:
            super().close()

    @property
    def _has_open_round(self) -> bool:
        return self._comm.size > 1 and any(each.differs or each.under_way for each in self._fragments)


def abandon(optimizer: LocalOptimizer) -> None:
    """Closes the optimizer without ending its round, in which the ranks may have stopped at different steps."""
    ModelAveragingOptimizer.close(optimizer)


def wait_for_fragments(optimizer: LocalOptimizer) -> None:
    """Waits for the all-reduces in flight. Their results are still merged at the usual step."""
    for fragment in optimizer._fragments:
        fragment.wait()

"""The communication between local steps: when fragments are sent and merged, and when ranks compare themselves."""

from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain
from typing import Any

import torch

from ...comm import Communicator, ContinuingCommunicator
from ...comm.continuing import recovery_of
from ...runtime.messages.agreement import agreement
from ...training.state.checksums import Checksums, equalize
from ..buckets import Named
from ..shared_model import SharedModel
from .fragment import Fragment, OuterOptimizer, partition
from .round_watch import RoundWatch
from .rounds import Rounds
from .shards import by_replication
from .update_rule import UpdateRule


class Synchronizer:
    """Counts local steps, and synchronizes the fragments of some parameters in turn. Construction is collective.

    Its methods expect the model to hold this rank's own parameters.

    caller: the prefix of error messages.
    optimizer: the inner optimizer, whose options the ranks compare.
    model: the buffers and frozen layers that are kept equal too.
    """

    def __init__(
        self,
        caller: str,
        comm: Communicator,
        optimizer: torch.optim.Optimizer,
        trained: Sequence[Named],
        model: SharedModel,
        rounds: Rounds,
        outer_optimizer: OuterOptimizer,
        rule: UpdateRule,
    ) -> None:
        self._caller, self._comm, self._model, self._rounds = caller, comm, model, rounds
        self._names = {id(parameter): name for name, parameter in trained}
        self.steps = 0
        with agreement(comm, caller) as facts:
            parts = partition([parameter for _, parameter in trained], rounds.fragments)
            groups = [(i, group) for i, part in enumerate(parts) for group in by_replication(part)]
            self._first_launches = [rounds.sync_every * (i + 1) // len(parts) for i, _ in groups]
            self.fragments = [Fragment(comm, group, outer_optimizer, rounds, rule) for _, group in groups]
            facts.update(fact for fragment in self.fragments for fact in fragment.facts())
        self.resets = [fragment.resets for fragment in self.fragments]
        self._checksums = Checksums()
        self.options = RoundWatch(caller, comm, optimizer, self._checksums, self.resets)

    @property
    def is_next_step_local(self) -> bool:
        """Whether the next step neither sends nor merges a fragment."""
        step, delay = self.steps + 1, self._rounds.delay
        return not any(self._is_due(step, first + late) for first in self._first_launches for late in (0, delay))

    @property
    def has_just_merged(self) -> bool:
        """Whether the last step has ended a round, by merging its last fragment."""
        return self.steps % self._rounds.sync_every == self._rounds.delay

    @property
    def merged_steps(self) -> int:
        """The number of steps that have reached all global parameters."""
        every, sent = self._rounds.sync_every, self.steps - self._rounds.delay
        return max(0, min((sent - (sent - first) % every for first in self._first_launches), default=0))

    def _is_due(self, step: int, first: int) -> bool:
        """Whether `step` is the step `first`, or whole rounds after it."""
        return step >= first and (step - first) % self._rounds.sync_every == 0

    def advance(self, own_options: Collection[str]) -> None:
        """Counts a step, and runs the communication that is due after it. Collective.

        own_options: the inner optimizer's options that may differ between ranks.
        """
        self.steps += 1
        for resets in self.resets:
            resets.follow_freezes(is_step=True)
        every, delay = self._rounds.sync_every, self._rounds.delay
        # Without a delay, ranks would wait for the comparison's latency before they could send pseudo-gradients.
        comparison = every if delay else every - every // 2
        # The checksums are taken a step ahead, so that the comparison does not wait for a GPU.
        if self._is_due(self.steps, comparison - 1 if comparison > delay + 1 else comparison):
            self._checksums.advance(every, chain(self._global_parameters(), self._model.buffers()))
        if self._is_due(self.steps, comparison):
            self.options.post(own_options)
        if self.has_just_merged:
            self._reconcile()
            if self._comm.size > 1:
                self._model.end_step(self._repeat)
        if self.has_just_merged or any(resets.replaced for resets in self.resets):
            self._model.keep_buffers()
        for fragment, first in zip(self.fragments, self._first_launches, strict=True):
            fragment.differs = True
            if self._is_due(self.steps, first):
                fragment.launch(self._rounds.kept)
            if self._is_due(self.steps, first + delay):
                fragment.merge(self._rounds.kept)

    def end_round(self, own_options: Collection[str]) -> None:
        """Gives all ranks the same parameters by an outer step, and rank 0's buffers. Collective."""
        self.options.post(own_options)
        self._reconcile()
        for fragment in self.fragments:
            if fragment.under_way:
                fragment.merge(self._rounds.kept)
        behind = [fragment for fragment in self.fragments if fragment.differs]
        for fragment in behind:
            fragment.launch(0.0)
        for fragment in behind:
            fragment.merge(0.0)
        for fragment in self.fragments:
            fragment.write_global()
        self._model.synchronize(self._repeat)
        self._model.keep_buffers()
        self.steps = 0

    def restart(self) -> None:
        """Forgets what the ranks have learned of each other, since newcomers know nothing of earlier rounds."""
        self._checksums.reset()
        self._model.restart()
        for fragment in self.fragments:
            fragment.forget_masks()

    def _global_parameters(self) -> Iterator[Named]:
        for fragment in self.fragments:
            yield from ((self._names[id(parameter)], values) for parameter, values in fragment.shared_values())

    def _reconcile(self) -> None:
        """Finishes the comparison of options, then equalizes parameters that any rank replaced or froze. Collective."""
        self.options.wait()
        may_differ = self._checksums.may_differ
        self._checksums.discard()
        due = [fragment for fragment in self.fragments if fragment.resets.is_due]
        for fragment in due:
            fragment.resets.reconcile(self._comm)
            fragment.forget_masks()  # The script may have pruned the model.
        if may_differ and not due:
            self._model.note_mismatch()
            if self._repeat(self._equalize):
                self._checksums.note_repair()

    def _equalize(self, comm: Communicator) -> bool:
        """Compares the ranks' global parameters, and returns whether it has repaired rounding differences.

        It does nothing if the script has meanwhile replaced or frozen weights on some rank, since the global parameters
        may then differ until the next _reconcile().
        """
        if any(comm.allgather_object(any(resets.changed for resets in self.resets))):
            return False
        return equalize(self._caller, comm, list(self._global_parameters()))

    def _repeat(self, work: Callable[[Communicator], Any]) -> Any:
        """Runs collective work. With on_failure="continue", repeats it until it completes without losing a rank."""
        if not isinstance(self._comm, ContinuingCommunicator):
            return work(self._comm)
        recovery = recovery_of(self._comm)
        return recovery.run(lambda: work(recovery.comm))

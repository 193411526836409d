"""A host's copy of the parameters that one optimizer steps, which takes SparseLoCo's local steps."""

import weakref
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial

import torch

from ..optim.buckets import Named
from ..optim.local.fragment import OuterOptimizer
from ..optim.local.rounds import Rounds
from ..optim.local.synchronizer import Synchronizer
from ..optim.local.update_rule import DECAY_STEPS, UpdateRule
from ..optim.local_sgd import DECAY, ORTHOGONAL_GAIN, plain_sgd
from ..optim.shared_model import SharedModel
from ..runtime.messages.agreement import agreement
from ..training.gradients.auto.candidates import is_muon
from ..training.gradients.host_rounds import codec_for, schedule_of
from .drift import DriftWatch
from .hosts import CALLER, Hosts

_TUNED_RATIO = 0.06  # SparseLoCo's gain suits this share of the entries.
_MUON_GAIN = 1.5  # The mean of Muon's steps is shorter than a dense step too, but orthogonal already.


def settings_for(optimizer: torch.optim.Optimizer, sync_every: int, hosts: int) -> tuple[Rounds, OuterOptimizer]:
    """Returns SparseLoCo's settings and its outer optimizer, for this inner optimizer on so many hosts."""
    fragments, delay = schedule_of(sync_every)
    rounds = Rounds(sync_every, codec_for(hosts), True, fragments, delay, None, keeps_progress=True, limits_step=True)
    if is_muon(optimizer):
        decay = DECAY ** min(1, sync_every / DECAY_STEPS)  # Without a gain, it counts for each round.
        return replace(rounds, decay=decay), partial(torch.optim.SGD, lr=_MUON_GAIN)
    # The mean of sparser messages is shorter. The exponent is from the training suite's transformer on eight hosts.
    gain = ORTHOGONAL_GAIN * max(1, _TUNED_RATIO / rounds.codec.ratio) ** 0.27
    return replace(rounds, decay=DECAY, orthogonal_gain=gain), plain_sgd


class Replica:
    """Switches parameters between the weights that all hosts share and this host's own. Construction is collective.

    The model has the shared weights between steps. So whatever the script then evaluates, saves, averages or edits is
    the same on all ranks, as under DDP. It has the host's own from a training pass to the end of its step.

    Values are copied and pointers kept, because cuDNN, CUDA graphs and some optimizers rely on a parameter's address.
    """

    def __init__(self, hosts: Hosts, optimizer: torch.optim.Optimizer, named: Sequence[Named]) -> None:
        comm = hosts.comm.dup()
        self._close = weakref.finalize(self, comm.close)
        with agreement(comm, CALLER) as facts:
            facts["the optimizer's parameters"] = ", ".join(name for name, _ in named)
        rounds, outer = settings_for(optimizer, hosts.sync_every, hosts.count)
        rule = UpdateRule(rounds, optimizer, hosts.count)
        # DDP keeps the buffers equal, so the SharedModel stays empty.
        self._synchronizer = Synchronizer(CALLER, comm, optimizer, named, SharedModel(CALLER), rounds, outer, rule)
        # A host that has skipped a step may have stepped its scheduler less often.
        self._optimizer, self._own_options = optimizer, set(optimizer.defaults)
        self._fragments = self._synchronizer.fragments
        self._drift = DriftWatch(comm, hosts, [each.limit for each in self._fragments if each.limit])
        self._own = [fragment.flat.read() for fragment in self._fragments]
        self._parameters = tuple(parameter for _, parameter in named)
        self._shared = {id(p): values for fragment in self._fragments for p, values in fragment.shared_values()}
        self._own_values = {
            id(parameter): values
            for fragment, own in zip(self._fragments, self._own, strict=True)
            for parameter, values in zip(fragment.flat.parameters, fragment.flat.split(own), strict=True)
        }
        self._loaded: set[int] = set()
        self.keys, self.is_own = set(self._shared), True

    @property
    def progress(self) -> tuple[int, int]:
        """The number of steps, and how many of them have reached all shared weights."""
        return self._synchronizer.steps, self._synchronizer.merged_steps

    def shared_values(self, parameter: torch.Tensor) -> torch.Tensor | None:
        """Returns a copy of the parameter's shared values if it holds this host's, which the script has not edited."""
        if not (self.is_own and torch.equal(parameter, self._own_values[id(parameter)].to(parameter))):
            return None
        return torch.empty_like(parameter, requires_grad=False).copy_(self._shared[id(parameter)])

    def use_shared_unless_edited(self) -> None:
        """Calls use_shared() outside a step, unless the script has put other weights in the place of this host's."""
        if self.is_own:
            pairs = zip(self._fragments, self._own, strict=True)
            if not torch.stack([fragment.flat.subtracted_from(own).any() for fragment, own in pairs]).any():
                with torch.autograd._unsafe_preserve_version_counter(self._parameters):
                    self.use_shared()

    def before_load(self, parameters: Iterable[torch.Tensor]) -> None:
        """Prepares for load_state_dict() to overwrite the shared values of these parameters."""
        self.use_shared()
        self._loaded.update(map(id, parameters))

    @torch.no_grad()
    def use_own(self) -> None:
        """Gives the model this host's weights. An edit of the shared weights since the last step applies to both."""
        if self.is_own:
            return
        # The script may have computed with the shared weights before DDP's forward pass, which DDP allows.
        with torch.autograd._unsafe_preserve_version_counter(self._parameters):
            for fragment, own in zip(self._fragments, self._own, strict=True):
                flat = fragment.flat
                edits = flat.subtracted_from(fragment.shared)
                if self._loaded:  # Loaded weights replace the host's progress, unless they are the shared ones.
                    pairs = enumerate(zip(flat.parameters, flat.split(edits), strict=True))
                    loaded = {i for i, (each, edit) in pairs if id(each) in self._loaded and edit.any()}
                    fragment.resets.replace(loaded)
                    flat.read_into(own, loaded)
                    edits = flat.subtracted_from(fragment.shared)
                if edits.is_cuda or edits.any():  # Asking a GPU would block the host.
                    fragment.shift(edits)
                    own.sub_(edits)
                flat.write(own)
        self._loaded, self.is_own = set(), True

    @torch.no_grad()
    def use_shared(self) -> None:
        """Gives the model the weights that all hosts share."""
        if self.is_own:
            for fragment, own in zip(self._fragments, self._own, strict=True):
                fragment.flat.read_into(own, range(len(fragment.flat.parameters)))
                fragment.flat.write(fragment.shared)
            self.is_own = False

    @torch.no_grad()
    def end_steps(self, count: int) -> None:
        """Counts so many steps, communicates as is due, and gives the model the shared weights. Collective."""
        self.use_own()
        for fragment in self._fragments:  # A parameter that the script freezes keeps the value that it has seen.
            resets = fragment.resets
            if frozen := resets.watch.frozen(is_step=False) - resets.frozen:
                fragment.flat.write(fragment.shared, skip=set(range(len(fragment.flat.parameters))) - frozen)
        try:
            for _ in range(count):
                self._synchronizer.advance(self._own_options)
                if self._synchronizer.has_just_merged:
                    self._drift.note_round(float(self._optimizer.param_groups[0].get("lr") or 0))
        finally:
            self.use_shared()

    def close(self) -> None:
        """Leaves the shared weights in the model, and closes the communicator."""
        self.use_shared()
        self._close()

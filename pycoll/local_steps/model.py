"""What local steps keep for one DDP model."""

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch

from ..errors import InvalidArgument
from ..optim.buckets import Named
from ..optim.checks.samples import sample_of
from ..runtime.torch_internals.ddp import remove_hooks
from .hosts import CALLER, Hosts
from .replica import Replica
from .statistics import Statistics


class Model:
    """The parameters and running statistics that a DDP model keeps equal, and its passes. Construction is collective.

    named: those parameters, by their ids.
    replicas: the Replica of each of them that an optimizer has stepped, by the same ids.
    statistics: as Statistics takes them.
    on_gradient: called with a parameter when a backward pass has added to its gradient.
    """

    def __init__(
        self,
        hosts: Hosts,
        named: Sequence[Named],
        statistics: Sequence[tuple[dict[str, Any], str]],
        on_gradient: Callable[[torch.Tensor], None],
    ) -> None:
        self.hosts, self.named = hosts, {id(parameter): (name, parameter) for name, parameter in named}
        self.replicas: dict[int, Replica] = {}
        self.statistics = Statistics(hosts, statistics) if statistics else None
        self.awaits_backward = False  # A backward pass may still read this host's weights.
        self.is_averaging = False  # The last training pass averages its gradients, and no step has followed it yet.
        self._was_in_eval_mode = self._trains_in_eval_mode = False
        self._passes = self._broadcasts = 0
        self._samples: dict[int, torch.Tensor] = {}
        self._changed: set[int] = set()
        handles = [parameter.register_post_accumulate_grad_hook(on_gradient) for _, parameter in named]
        weakref.finalize(self, remove_hooks, handles)
        if self.statistics:
            weakref.finalize(self, self.statistics.close)

    def begin_pass(self, *, is_in_eval_mode: bool, averages: bool) -> bool:
        """Returns whether a forward pass is for training.

        Some scripts evaluate without no_grad(), and others never call train(). The pass before a step tells which.
        """
        if not torch.is_grad_enabled():
            return False
        self._was_in_eval_mode = is_in_eval_mode
        self._passes += 1
        if self._passes.bit_count() == 1:  # A check waits for the device, so they become rarer.
            self._check_unstepped()
        if is_in_eval_mode and not self._trains_in_eval_mode:
            return False
        self.awaits_backward = any(parameter.requires_grad for _, parameter in self.named.values())
        self.is_averaging = averages
        return True

    def buffers_for_all_hosts(self, buffers: list[torch.Tensor]) -> list[torch.Tensor]:
        """Counts one of DDP's broadcasts, and returns those of its buffers that are to cross hosts.

        Only the count decides, since DDP may pair one rank's broadcast before an evaluation with the others' next one.
        """
        self._broadcasts += 1
        if self._broadcasts % self.hosts.sync_every:
            return []
        statistics = set(map(id, self.statistics.tensors() if self.statistics else ()))
        return [each for each in buffers if id(each) not in statistics]

    def begin_step(self, optimizer: torch.optim.Optimizer, keys: Sequence[int]) -> None:
        """Makes a Replica of those of the optimizer's parameters that have none. Then collective."""
        self._trains_in_eval_mode |= self._was_in_eval_mode
        if new := [key for key in dict.fromkeys(keys) if key not in self.replicas]:
            self.replicas |= dict.fromkeys(new, Replica(self.hosts, optimizer, [self.named[key] for key in new]))

    def release(self, key: int) -> None:
        """Ends the local steps of this parameter's Replica, and leaves the shared weights in the model."""
        if self.statistics:
            self.statistics.use_shared()
        if replica := self.replicas.get(key):
            self.replicas = {other: each for other, each in self.replicas.items() if each is not replica}
            replica.close()
        self.named = {other: each for other, each in self.named.items() if other != key}

    def _check_unstepped(self) -> None:
        """Raises InvalidArgument if a parameter keeps changing although no optimizer steps it."""
        before = self._samples
        self._samples = {key: sample_of(each) for key, (_, each) in self.named.items() if key not in self.replicas}
        changed = {key for key, now in self._samples.items() if not torch.equal(before.get(key, now).to(now), now)}
        again, self._changed = changed & self._changed, changed
        if names := [name for key, (name, _) in self.named.items() if key in again]:
            raise InvalidArgument(
                f"{CALLER}: parameter '{names[0]}' keeps changing, but no torch optimizer steps it, so the hosts "
                "cannot exchange it; give the model's own parameters to an optimizer, or use --codec in its place"
            )

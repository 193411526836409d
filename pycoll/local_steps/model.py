"""What local steps keep for one DDP model."""

import weakref
from collections.abc import Callable, Sequence

import torch

from ..errors import InvalidArgument
from ..optim.buckets import Named
from ..optim.checks.samples import sample_of
from ..runtime.torch_internals.ddp import remove_hooks
from .hosts import CALLER, Hosts
from .replica import Replica


class Model:
    """The parameters that a DDP model averages, and its passes.

    named: those parameters, by their ids.
    replicas: the Replica of each of them that an optimizer has stepped, by the same ids.
    on_gradient: called with a parameter when a backward pass has added to its gradient.
    """

    def __init__(self, hosts: Hosts, named: Sequence[Named], on_gradient: Callable[[torch.Tensor], None]) -> None:
        self.hosts, self.named = hosts, {id(parameter): (name, parameter) for name, parameter in named}
        self.replicas: dict[int, Replica] = {}
        self._is_training = self._was_in_eval_mode = self._trains_in_eval_mode = False
        self._passes = self._broadcasts = 0  # They count only those of training.
        self._samples: dict[int, torch.Tensor] = {}
        self._changed: set[int] = set()
        handles = [parameter.register_post_accumulate_grad_hook(on_gradient) for _, parameter in named]
        weakref.finalize(self, remove_hooks, handles)

    def begin_pass(self, *, is_in_eval_mode: bool) -> bool:
        """Returns whether a forward pass is for training.

        Some scripts evaluate without no_grad(), and others never call train(). The pass before a step tells which.
        """
        if torch.is_grad_enabled():
            self._was_in_eval_mode = is_in_eval_mode
        self._is_training = torch.is_grad_enabled() and (self._trains_in_eval_mode or not is_in_eval_mode)
        if torch.is_grad_enabled():
            self._passes += 1
            if self._passes.bit_count() == 1:  # A check waits for the device, so they become rarer.
                self._check_unstepped()
        return self._is_training

    def keeps_buffers_on_host(self) -> bool:
        """Returns whether DDP's broadcast of buffers in this pass stays within the host.

        It crosses hosts once in a round, and before an evaluation, so that all ranks evaluate the same model.
        """
        self._broadcasts += self._is_training
        return self._is_training and self._broadcasts % self.hosts.sync_every != 0

    def begin_step(self, optimizer: torch.optim.Optimizer, keys: Sequence[int]) -> None:
        """Makes a Replica of those of the optimizer's parameters that have none. Then collective."""
        self._trains_in_eval_mode |= self._was_in_eval_mode
        if new := [key for key in dict.fromkeys(keys) if key not in self.replicas]:
            self.replicas |= dict.fromkeys(new, Replica(self.hosts, optimizer, [self.named[key] for key in new]))

    def release(self, key: int) -> None:
        """Ends the local steps of this parameter's Replica, and leaves the shared weights in the model."""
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

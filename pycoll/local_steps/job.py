"""Follows a DDP script's passes and steps, and lets the hosts of its models take local steps."""

import atexit
import os
import sys
import weakref
from collections import Counter
from collections.abc import Iterable
from itertools import islice
from typing import Any

import torch
import torch.distributed as dist

from ..errors import InvalidArgument
from ..optim.local.shards import is_dtensor
from ..optim.modes import has_modes
from ..runtime.environment.settings import imposed_codec, sync_every
from ..runtime.torch_internals.checkpoint_callers import is_initializing_state
from ..runtime.torch_internals.ddp_local_steps import (
    average_over,
    averaged_parameters,
    running_statistics,
    why_unsupported,
)
from ..runtime.torch_internals.dynamo import not_compiled
from ..torch.payloads.link import is_capturing
from .hosts import CALLER, Hosts
from .model import Model
from .replica import Replica

_NOTABLE_SHARE = 0.05  # The job says so if the model lacks more than this share of the steps.


class Job:
    """The DDP models of a script, and a Replica for the parameters that each optimizer steps in each of them.

    Hosts see different gradients, so one may skip a step that the others take. It counts that step all the same.
    Parameters are identified by their ids, which the models keep valid.
    """

    def __init__(self) -> None:
        self._every = sync_every()
        if codec := imposed_codec():
            raise InvalidArgument(f"{CALLER}: PYCOLL_CODEC is {codec}, but local steps have their own codec; unset one")
        self._hosts: weakref.WeakKeyDictionary[Any, Hosts] = weakref.WeakKeyDictionary()
        self._models: weakref.WeakKeyDictionary[Any, Model] = weakref.WeakKeyDictionary()
        self._model_of: weakref.WeakValueDictionary[int, Model] = weakref.WeakValueDictionary()
        self._with_gradient: set[int] = set()  # No step has followed the averaged gradients of these parameters yet.
        self._discards: Counter[int] = Counter()  # So often, such a gradient was cleared without a step.
        self._stepping: dict[Replica, int] = {}  # Those of the running step, with the steps skipped before it.
        self.steps = 0  # of all optimizers
        self._has_seen_model = False
        self.is_exchanging = False
        self._progress: tuple[int, int] | None = None  # Rank 0's steps, and how many of them the model has.
        atexit.register(self._report_lag, os.getpid())

    # Models.

    def add_model(self, ddp: Any) -> None:
        """Makes a newly constructed DDP model average within its host. Collective."""
        group, self._has_seen_model = ddp.process_group, True
        if group not in self._hosts:
            self._hosts[group] = Hosts(group, self._every)
        hosts = self._hosts[group]
        if hosts.count == 1:
            return
        if cause := why_unsupported(ddp) or _why_parameters_unsupported(named := averaged_parameters(ddp)):
            raise _refusal(cause)
        average_over(ddp, hosts.own_group)
        model = self._models[ddp] = Model(hosts, named, running_statistics(ddp), self._note_gradient)
        for key in model.named:
            if former := self._model_of.get(key):  # The script wraps its model again.
                former.release(key)
            self._model_of[key] = model
            self._with_gradient.discard(key)
            del self._discards[key]

    def refuse(self, ddp: Any, cause: str) -> None:
        """Raises InvalidArgument if this DDP model takes local steps."""
        if ddp in self._models:
            raise _refusal(cause)

    def begin_pass(self, ddp: Any) -> None:
        """Gives the model this host's weights for a training pass, and the shared ones for an evaluation."""
        if not (model := self._models.get(ddp)):
            return
        if model.begin_pass(is_in_eval_mode=not ddp.module.training, averages=ddp.require_backward_grad_sync):
            if is_capturing(ddp.device):
                raise _refusal("a CUDA graph captures its forward pass; capture only the module that it wraps")
            for replica in self._replicas_of(model.named):
                replica.use_own()
            if model.statistics:
                model.statistics.use_own()
        elif not ddp.module.training:
            self._rest(model)

    def before_evaluation(self, parameters: Iterable[torch.Tensor]) -> None:
        """Gives the models of these parameters the shared weights, as between the passes of an accumulation."""
        for model in self._models_of(map(id, parameters)):
            self._rest(model)

    def _rest(self, model: Model) -> None:
        """Gives a model the shared weights and statistics, unless a backward pass or a step needs this host's."""
        if not (model.awaits_backward or self._stepping):
            for replica in dict.fromkeys(model.replicas.values()):
                replica.use_shared_unless_edited()
            if model.statistics:
                model.statistics.use_shared()

    def broadcasts_of(self, ddp: Any, buffers: list[torch.Tensor]) -> list[tuple[Any, list[torch.Tensor]]]:
        """Returns the process groups in which DDP is to broadcast its buffers now, each with its share of them."""
        if not (model := self._models.get(ddp)):
            return [(ddp.process_group, buffers)]
        plan = (ddp.process_group, model.buffers_for_all_hosts(buffers)), (model.hosts.own_group, buffers)
        return [(group, some) for group, some in plan if some and group.size() > 1]

    def hidden_shared_values(self, parameter: torch.Tensor | None) -> torch.Tensor | None:
        """Returns a copy of the parameter's shared values if it holds this host's own, and otherwise None."""
        replicas = self._replicas_of([id(parameter)])
        return replicas[0].shared_values(parameter) if replicas and parameter is not None else None

    def before_load(self, parameters: list[torch.Tensor]) -> None:
        """Prepares for load_state_dict() to overwrite these parameters."""
        for replica in self._replicas_of(map(id, parameters)):
            replica.before_load(parameters)
        for model in self._models_of(map(id, parameters)):
            if model.statistics:
                model.statistics.use_shared()

    def _models_of(self, keys: Iterable[int]) -> list[Model]:
        return list(dict.fromkeys(filter(None, map(self._model_of.get, keys))))

    def _replicas_of(self, keys: Iterable[int]) -> list[Replica]:
        found = (model.replicas.get(key) for key in keys if (model := self._model_of.get(key)))
        return list(dict.fromkeys(filter(None, found)))

    # Steps.

    @not_compiled
    def _note_gradient(self, parameter: torch.Tensor) -> None:
        if model := self._model_of.get(id(parameter)):
            model.awaits_backward = False
            if model.is_averaging:  # All ranks run such a pass, whereas one rank alone may run others.
                self._with_gradient.add(id(parameter))

    def discard_gradients(self, parameters: Iterable[torch.Tensor]) -> None:
        """Counts a skipped step for those of the parameters whose gradients no step has used."""
        if self._with_gradient:
            self._discards.update(unused := self._with_gradient.intersection(map(id, parameters)))
            self._with_gradient -= unused

    def begin_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Gives the optimizer's parameters this host's own values. Collective if it has new ones."""
        keys, self._stepping = _keys_of(optimizer), {}
        if not self._with_gradient and is_initializing_state():
            return
        if not self._has_seen_model and dist.get_world_size() > 1:
            raise InvalidArgument(
                f"{CALLER}: an optimizer steps, but the script has no DistributedDataParallel model, which local steps "
                "need; for FSDP2, use --codec in its place"
            )
        for model in self._models_of(keys):
            if type(optimizer).__name__ == "ZeroRedundancyOptimizer":
                raise _refusal("ZeroRedundancyOptimizer exchanges weights in every step; use a plain optimizer")
            if has_modes(optimizer):
                raise _refusal(f"{type(optimizer).__name__}.eval() would give each host other weights")
            model.begin_step(optimizer, [key for key in keys if self._model_of.get(key) is model])
        for replica in self._replicas_of(keys):
            replica.use_own()
            self._stepping[replica] = max(self._discards[key] for key in replica.keys)

    def end_step(self) -> None:
        """Communicates as is due, and gives the model the weights that all hosts share. Collective."""
        stepping, self._stepping, self.is_exchanging = self._stepping, {}, True
        self.steps += 1
        try:
            for replica, skipped in stepping.items():
                self._end_steps(replica, 1 + skipped)
        finally:
            self.is_exchanging = False
        # A GAN's step also follows a pass through the other network, which has neither a step nor a skipped one.
        for model in list(self._models.values()) if stepping else ():
            model.is_averaging = False
            if stepping.keys().isdisjoint(model.replicas.values()):
                self._rest(model)
        if stepping:
            self._with_gradient = set()

    def _end_steps(self, replica: Replica, count: int) -> None:
        for key in replica.keys if self._discards else ():
            del self._discards[key]
        replica.end_steps(count)
        for model in self._models_of(islice(replica.keys, 1)):
            model.awaits_backward = False
            if model.statistics:
                model.statistics.end_steps(count)
                model.statistics.use_shared()
        if dist.get_rank() == 0:
            self._progress = replica.progress

    def _report_lag(self, pid: int) -> None:
        steps, merged = self._progress or (0, 0)
        if os.getpid() == pid and steps - merged > _NOTABLE_SHARE * steps:
            sys.stderr.write(
                f"pycoll: {CALLER} is {self._every}: the last {steps - merged} of {steps} steps have not reached the "
                "whole model; so short a run needs a smaller value, or --codec\n"
            )


def _keys_of(optimizer: torch.optim.Optimizer) -> list[int]:
    return [id(parameter) for group in optimizer.param_groups for parameter in group["params"]]


def _why_parameters_unsupported(named: list[tuple[str, torch.Tensor]]) -> str:
    for name, parameter in named:
        if is_dtensor(parameter) or parameter.dtype not in (torch.float32, torch.bfloat16, torch.float16):
            kind = "a DTensor" if is_dtensor(parameter) else parameter.dtype
            return f"its parameter '{name}' is {kind}, and not a plain tensor of 16- or 32-bit floats"
    return "its parameters are on several devices" if len({each.device for _, each in named}) > 1 else ""


def _refusal(cause: str) -> InvalidArgument:
    return InvalidArgument(f"{CALLER}: DistributedDataParallel cannot take local steps, since {cause}")

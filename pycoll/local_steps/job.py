"""Follows a DDP script's passes and steps, and lets the hosts of its models take local steps."""

import atexit
import os
import sys
import weakref
from collections import Counter
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist

from ..errors import InvalidArgument
from ..optim.local.shards import is_dtensor
from ..optim.modes import has_modes
from ..runtime.environment.settings import imposed_codec, sync_every
from ..runtime.torch_internals.checkpoint_callers import is_initializing_state
from ..runtime.torch_internals.ddp_local_steps import average_over, averaged_parameters, why_unsupported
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
        self._with_gradient: set[int] = set()  # No step has used the gradients of these parameters yet.
        self._discards: Counter[int] = Counter()  # So often, a parameter's gradient was cleared without a step.
        self._skipped: dict[Replica, int] = {}  # For the running step, the steps that were skipped before it.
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
        model = self._models[ddp] = Model(hosts, named, self._note_gradient)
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
        """Gives the model this host's own weights, if the forward pass is for training."""
        if (model := self._models.get(ddp)) and model.begin_pass(is_in_eval_mode=not ddp.module.training):
            if is_capturing(ddp.device):
                raise _refusal("a CUDA graph captures its forward pass; capture only the module that it wraps")
            for replica in self._replicas_of(model.named):
                replica.use_own()

    def group_for_buffers(self, ddp: Any) -> Any:
        """Returns the host's group if this pass broadcasts its buffers only there, or None for DDP's own group."""
        model = self._models.get(ddp)
        return model.hosts.own_group if model and model.keeps_buffers_on_host() else None

    def hidden_shared_values(self, parameter: torch.Tensor | None) -> torch.Tensor | None:
        """Returns a copy of the parameter's shared values if it holds this host's own, and otherwise None."""
        replicas = [replica for replica in self._replicas_of([id(parameter)]) if replica.is_own]
        return replicas[0].shared_values(parameter) if replicas and parameter is not None else None

    def before_load(self, parameters: list[torch.Tensor]) -> None:
        """Prepares for load_state_dict() to overwrite these parameters."""
        for replica in self._replicas_of(map(id, parameters)):
            replica.before_load(parameters)

    def _replicas_of(self, keys: Iterable[int]) -> list[Replica]:
        found = (model.replicas.get(key) for key in keys if (model := self._model_of.get(key)))
        return list(dict.fromkeys(filter(None, found)))

    # Steps.

    @not_compiled
    def _note_gradient(self, parameter: torch.Tensor) -> None:
        self._with_gradient.add(id(parameter))

    def discard_gradients(self, parameters: Iterable[torch.Tensor]) -> None:
        """Counts a skipped step for those of the parameters whose gradients no step has used."""
        if self._with_gradient:
            self._discards.update(unused := self._with_gradient.intersection(map(id, parameters)))
            self._with_gradient -= unused

    def begin_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Gives the optimizer's parameters this host's own values. Collective if it has new ones."""
        keys, self._skipped = _keys_of(optimizer), {}
        if self._with_gradient.isdisjoint(keys) and is_initializing_state():
            return
        if not self._has_seen_model and dist.get_world_size() > 1:
            raise InvalidArgument(
                f"{CALLER}: an optimizer steps, but the script has no DistributedDataParallel model, which local steps "
                "need; for FSDP2, use --codec in its place"
            )
        for model in dict.fromkeys(filter(None, map(self._model_of.get, keys))):
            if type(optimizer).__name__ == "ZeroRedundancyOptimizer":
                raise _refusal("ZeroRedundancyOptimizer exchanges weights in every step; use a plain optimizer")
            if has_modes(optimizer):
                raise _refusal(f"{type(optimizer).__name__}.eval() would give each host other weights")
            model.begin_step(optimizer, [key for key in keys if self._model_of.get(key) is model])
        for replica in self._replicas_of(keys):
            replica.use_own()
            self._skipped[replica] = max(self._discards[key] for key in replica.keys)

    def end_step(self) -> None:
        """Communicates as is due, and gives the model the weights that all hosts share. Collective."""
        skipped, self._skipped, self.is_exchanging = self._skipped, {}, True
        try:
            for replica, count in skipped.items():
                self._with_gradient -= replica.keys
                for key in replica.keys if self._discards else ():
                    del self._discards[key]
                replica.end_steps(1 + count)
                if dist.get_rank() == 0:
                    self._progress = replica.progress
        finally:
            self.is_exchanging = False

    def end_skipped_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Counts a step if a GradScaler has just skipped it. Collective."""
        if not self._with_gradient.isdisjoint(_keys_of(optimizer)):
            self.begin_step(optimizer)
            self.end_step()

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

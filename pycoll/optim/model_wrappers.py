"""Warnings about torch's wrappers of a model, which trainers may add after its optimizer was built."""

from __future__ import annotations

import functools
import gc
import sys
import warnings
import weakref
from collections import Counter
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.hooks import RemovableHandle


class FirstPass:
    """Looks for wrappers of the model at the first gradient, or at a first step that no gradient came before; and
    again at the first gradient after the model was put into DistributedDataParallel."""

    def __init__(self, wrapper: torch.optim.Optimizer, optimizer: torch.optim.Optimizer) -> None:
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        if named := getattr(vars(wrapper).get("server"), "named_parameters", None):
            # A parameter server has put its shards into the optimizer.
            parameters = [parameter for _, parameter in named]
        trained = [parameter for parameter in parameters if parameter.requires_grad and parameter.is_leaf]
        # Parameters hold this object through their hooks, so it holds neither them nor the wrapper.
        self._wrapper = weakref.ref(wrapper)
        self._parameters = [weakref.ref(parameter) for parameter in trained]
        self._handles: list[RemovableHandle] = []
        self._await_gradient(wrapper)
        if hasattr(optimizer, "_optimizer_step_pre_hooks"):
            self._handles.append(optimizer.register_step_pre_hook(self._on_step))
        self._stepped = False
        _watch_registrations()
        _watchers[wrapper] = self

    def _await_gradient(self, wrapper: torch.optim.Optimizer) -> None:
        self._handles = [parameter.register_post_accumulate_grad_hook(self._on_gradient) for parameter in self._alive()]
        self._unhook = weakref.finalize(wrapper, remove_hooks, self._handles)

    def on_new_wrapper(self, model: torch.nn.Module) -> None:
        wrapper = self._wrapper()
        if wrapper is not None and not self._unhook.alive and not set(self._alive()).isdisjoint(model.parameters()):
            self._await_gradient(wrapper)

    def _alive(self) -> list[torch.Tensor]:
        return [parameter for ref in self._parameters if (parameter := ref()) is not None]

    def _on_gradient(self, _: torch.Tensor) -> None:
        wrapper = self._wrapper()
        self._unhook()
        if wrapper is not None and _is_distributed():
            _warn_of_ddp(wrapper, self._alive())

    def _on_step(self, *_: Any) -> None:
        if self._stepped:  # The hook cannot be removed here, since torch is iterating over the hooks.
            return
        self._stepped, wrapper = True, self._wrapper()
        if wrapper is not None and _is_distributed():
            _warn_of_fully_shard(wrapper, self._alive())


_watchers: weakref.WeakKeyDictionary[torch.optim.Optimizer, FirstPass] = weakref.WeakKeyDictionary()


@functools.cache
def _watch_registrations() -> None:
    torch.nn.modules.module.register_module_module_registration_hook(_on_registration)


def _on_registration(parent: torch.nn.Module, _: str, child: torch.nn.Module | None) -> None:
    if child is not None and isinstance(parent, torch.nn.parallel.DistributedDataParallel):
        for watcher in list(_watchers.values()):
            watcher.on_new_wrapper(child)


def remove_hooks(handles: list[RemovableHandle]) -> None:
    for handle in handles:
        handle.remove()


def _is_distributed() -> bool:
    return dist.is_available() and dist.is_initialized()


def _instances(kind: type) -> list[Any]:
    """Of a class and its subclasses. A parameter does not know what wraps it, and torch keeps no list."""
    kinds = [kind]
    for each in kinds:
        kinds += each.__subclasses__()
    return [thing for thing in gc.get_referrers(*kinds) if type(thing) in kinds]


def ddp_models_of(parameters: list[torch.Tensor]) -> list[Any]:
    """Each DistributedDataParallel that averages the gradients of some of these."""
    own = set(map(id, parameters))
    return [
        model
        for model in _instances(torch.nn.parallel.DistributedDataParallel)
        if not own.isdisjoint(map(id, getattr(model, "_module_parameters", ())))
        and getattr(model, "_lazy_init_ran", True)  # Without a forward pass it averages nothing.
    ]


def advice_for_trainer() -> str:
    """The end of a message, if Hugging Face's Trainer runs the loop: its user can change neither that nor the model's
    wrapper."""
    kind = getattr(sys.modules.get("transformers.trainer"), "Trainer", None)
    if kind is None or not any(getattr(trainer, "is_in_train", False) for trainer in _instances(kind)):
        return ""
    return "; with Trainer, call pycoll.transformers.distribute(trainer) before train()"


def _members_of(wrapper: torch.optim.Optimizer) -> list[int]:
    """The numbers in the job of the ranks that train together; none once the optimizer is closed."""
    own = vars(wrapper)
    if "_comm" in own:
        return [] if own["_comm"].closed else own["_comm"].members
    # A parameter server's optimizer has no communicator of its own.
    return own["server"]._settings.workers if "server" in own else []


def _warn_of_ddp(wrapper: torch.optim.Optimizer, parameters: list[torch.Tensor]) -> None:
    members = _members_of(wrapper)
    if not members:
        return
    for model in ddp_models_of(parameters):
        try:
            ranks = set(dist.get_process_group_ranks(model.process_group))
        except (KeyError, ValueError):  # Its group was destroyed, or is not one of torch.distributed's.
            continue
        who = type(wrapper).__name__
        if vars(wrapper).get("_buckets"):
            harm = f"overwrites the gradients that {who} averages"
        elif len(members) > 1 and ranks.issuperset(members):  # Islands of DDP that meet now and then are a good use.
            harm = f"averages all gradients over the same ranks in every step, so {who} saves no traffic"
        else:
            continue
        warnings.warn(
            f"{who}: the model is in DistributedDataParallel, which {harm}; train the model without "
            "DistributedDataParallel, or keep it with a plain torch optimizer and compress with "
            f"pycoll.torch.compress_hook{advice_for_trainer()}",
            UserWarning,
            stacklevel=2,
        )
        return


def _warn_of_fully_shard(wrapper: torch.optim.Optimizer, parameters: list[torch.Tensor]) -> None:
    """fully_shard replaces a model's parameters, and remembers only the shapes of the former ones."""
    module = sys.modules.get("torch.distributed.fsdp._fully_shard._fsdp_param")
    if module is None or not parameters or any(parameter.grad is not None for parameter in parameters):
        return
    sharded = Counter(getattr(each, "_orig_size", None) for each in _instances(module.FSDPParam))
    if Counter(parameter.shape for parameter in parameters) <= sharded:
        warnings.warn(
            f"{type(wrapper).__name__}: none of its parameters has a gradient: fully_shard seems to have replaced them "
            "after the optimizer was built, so nothing is trained; build a plain torch optimizer after fully_shard, "
            "and use the pycoll backend of torch.distributed",
            UserWarning,
            stacklevel=2,
        )

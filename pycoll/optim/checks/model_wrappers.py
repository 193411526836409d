"""Errors and warnings about torch's wrappers of a model, which trainers may add after its optimizer was built."""

import sys
import traceback
import warnings
import weakref
from collections import Counter
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.hooks import RemovableHandle

from ...errors import InvalidArgument
from ...runtime.torch_internals.ddp import averages_any, ddp_models_of, remove_hooks, watch_ddp
from ...runtime.torch_internals.fsdp import sharded_shapes


class FirstPass:
    """Checks whether the model is wrapped in DistributedDataParallel or fully_shard, once training starts.

    The check runs at the first gradient, or at the first step if no gradient precedes it. It runs again at the first
    gradient after a new DistributedDataParallel has run the model.
    """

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
        self._hook_next_gradient(wrapper)
        if hasattr(optimizer, "_optimizer_step_pre_hooks"):
            self._handles.append(optimizer.register_step_pre_hook(self._on_step))
        self._has_stepped = self._has_warned = False
        _watchers[wrapper] = self

    def _hook_next_gradient(self, wrapper: torch.optim.Optimizer) -> None:
        trained = [parameter for parameter in self._live_parameters() if parameter.requires_grad]
        self._handles = [parameter.register_post_accumulate_grad_hook(self._on_gradient) for parameter in trained]
        self._unhook = weakref.finalize(wrapper, remove_hooks, self._handles)

    def on_new_wrapper(self, model: torch.nn.Module) -> None:
        wrapper = self._wrapper()
        if (
            wrapper is not None
            and not (self._unhook.alive or self._has_warned)
            and averages_any(model, self._live_parameters())
        ):
            self._hook_next_gradient(wrapper)

    def _live_parameters(self) -> list[torch.Tensor]:
        return [parameter for ref in self._parameters if (parameter := ref()) is not None]

    def _on_gradient(self, _: torch.Tensor) -> None:
        wrapper = self._wrapper()
        self._unhook()
        if wrapper is not None and _is_distributed():
            self._has_warned = _check_ddp(wrapper, self._live_parameters())

    def _on_step(self, *_: Any) -> None:
        if self._has_stepped:  # The hook cannot be removed here, since torch is iterating over the hooks.
            return
        self._has_stepped, wrapper = True, self._wrapper()
        if wrapper is not None and _is_distributed():
            _check_fully_shard(wrapper, self._live_parameters())


_watchers: weakref.WeakKeyDictionary[torch.optim.Optimizer, FirstPass] = weakref.WeakKeyDictionary()


def _on_first_forward(model: torch.nn.Module) -> None:
    for watcher in list(_watchers.values()):
        watcher.on_new_wrapper(model)


# This runs on import, since compress_hook calls ddp_models_of() too, and has no optimizer.
watch_ddp(_on_first_forward)


def _is_distributed() -> bool:
    return dist.is_available() and dist.is_initialized()


def advice_for_trainer() -> str:
    """Returns a suffix for error messages if Hugging Face's Trainer runs the loop, since its user can change neither
    the loop nor the model's wrapper."""
    # Autograd may call this on a thread of its own, so the stacks of all threads count.
    frames = (frame for top in sys._current_frames().values() for frame, _ in traceback.walk_stack(top))
    if not any(frame.f_globals.get("__name__") == "transformers.trainer" for frame in frames):
        return ""
    return "; with Trainer, call pycoll.transformers.distribute(trainer) before train()"


def _members_of(wrapper: torch.optim.Optimizer) -> list[int]:
    """Returns the member numbers of the ranks that train together; none once the optimizer is closed."""
    if server := vars(wrapper).get("server"):  # A parameter server's optimizer has no communicator of its own.
        return server._settings.workers
    comm = getattr(wrapper, "_comm", None)
    return [] if comm is None or comm.closed else comm.members


def _check_ddp(wrapper: torch.optim.Optimizer, parameters: list[torch.Tensor]) -> bool:
    """Raises InvalidArgument if DDP would overwrite the gradients that `wrapper` averages.

    Warns if DDP only wastes traffic, and returns whether it has warned.
    """
    members = _members_of(wrapper)
    if not members:
        return False
    for model in ddp_models_of(parameters):
        try:
            ranks = set(dist.get_process_group_ranks(model.process_group))
        except KeyError, ValueError:  # Its group was destroyed, or is not one of torch.distributed's.
            continue
        caller = type(wrapper).__name__
        advice = (
            "train the model without DistributedDataParallel, or keep it with a plain torch optimizer and compress "
            f"with pycoll.torch.compress_hook{advice_for_trainer()}"
        )
        begin = f"{caller}: the model is in DistributedDataParallel, which"
        if vars(wrapper).get("_buckets"):
            raise InvalidArgument(f"{begin} overwrites the gradients that {caller} averages; {advice}")
        if len(members) > 1 and ranks.issuperset(members):  # DDP within each subgroup of ranks is a valid use.
            harm = f"averages all gradients over the same ranks in every step, so {caller} saves no traffic"
            warnings.warn(f"{begin} {harm}; {advice}", UserWarning, stacklevel=2)
            return True
    return False


def _check_fully_shard(wrapper: torch.optim.Optimizer, parameters: list[torch.Tensor]) -> None:
    """Raises InvalidArgument if fully_shard seems to have replaced the parameters after the optimizer was built.

    It compares shapes, which are all that fully_shard remembers of the original parameters.
    """
    if not parameters or any(parameter.grad is not None for parameter in parameters):
        return
    if Counter(parameter.shape for parameter in parameters) <= Counter(sharded_shapes()):
        raise InvalidArgument(
            f"{type(wrapper).__name__}: none of its parameters has a gradient: fully_shard seems to have replaced them "
            "after the optimizer was built, so nothing is trained; build a plain torch optimizer after fully_shard, "
            "and use the pycoll backend of torch.distributed"
        )

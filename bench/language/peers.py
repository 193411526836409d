"""Learners made of torch's own wrappers: DDP over Gloo with its hooks, and FSDP2 without and with codecs."""

from __future__ import annotations

import datetime
import os
from typing import Any

import torch
from gpt.methods import Learner, Method, inner_optimizers
from gpt.model import GPT
from gpt.training import Task
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import pycoll.torch

NAMES = ("gloo", "gloo-bf16", "gloo-powersgd", "fsdp", "fsdp-bf16", "fsdp-codecs")


class Peer(Learner):
    """Its optimizers are plain ones, and only the hosts count its bytes."""

    def clip(self, norm: float) -> None:
        nn.utils.clip_grad_norm_(self.model.parameters(), norm)

    def sent(self) -> None:
        return None

    def close(self) -> None:
        """Nothing: Gloo's threads now and then abort while a group is taken down, so the process just ends."""


def start_process_group(backend: str) -> None:
    """Collective. The environment says which rank this is, as under torchrun."""
    os.environ.update(GLOO_SOCKET_IFNAME="eth0", MASTER_PORT=str(int(os.environ["MASTER_PORT"]) + 10_000))
    distributed.init_process_group(backend, timeout=datetime.timedelta(minutes=5))


def peer_of(method: Method, model: GPT, lr: float, task: Task) -> Learner:
    """Collective."""
    sharded = method.name.startswith("fsdp")
    start_process_group("pycoll" if sharded else "gloo")
    wrapped = _sharded(method, model) if sharded else _replicated(method, model, task)
    return Peer(wrapped, inner_optimizers(method, model, lr))


def _replicated(method: Method, model: GPT, task: Task) -> nn.Module:
    # One bucket: PowerSGD's hook waits for an operation inside another's callback, and two would take all of Gloo's
    # threads.
    wrapped = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True, bucket_cap_mb=1 << 14)
    if method.name == "gloo-bf16":
        # By another name: DDP refuses this hook without a GPU, while Gloo sums bfloat16 well.
        wrapped.register_comm_hook(None, lambda state, bucket: default_hooks.bf16_compress_hook(state, bucket))
    elif method.name == "gloo-powersgd":
        options = {"matrix_approximation_rank": method.options.get("rank", 4), "orthogonalization_epsilon": 1e-8}
        dense = max(2, round(task.steps * method.options.get("dense", 0)))  # The hook wants two dense steps at least.
        state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=dense, **options)
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return wrapped


def _sharded(method: Method, model: GPT) -> nn.Module:
    options: dict[str, Any] = {"mesh": init_device_mesh("cpu", (distributed.get_world_size(),))}
    if method.name == "fsdp-bf16":
        options["mp_policy"] = MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)
    for module in (*model.blocks, model):
        fully_shard(module, **options)
    if method.name == "fsdp-codecs":
        pycoll.torch.compress_fsdp(model, **method.options)
    return model

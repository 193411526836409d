"""Learners made of torch's own wrappers: DDP over Gloo with its hooks, and FSDP2 without and with codecs."""

from typing import Any

import torch
from gpt.methods import Learner, Method, inner_optimizers
from gpt.model import GPT
from gpt.training import Task
from harness import training
from torch import distributed, nn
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


def peer_of(method: Method, model: GPT, lr: float, task: Task) -> Learner:
    """Collective."""
    sharded = method.name.startswith("fsdp")
    training.start_process_group("pycoll" if sharded else "gloo")
    if sharded:
        wrapped = _sharded(method, model)
    else:
        dense_steps = max(2, round(task.steps * method.options.get("dense", 0)))
        wrapped = training.ddp(model, method.name.partition("-")[2], method.options.get("rank", 4), dense_steps)
    return Peer(wrapped, inner_optimizers(method, model, lr))


def _sharded(method: Method, model: GPT) -> nn.Module:
    options: dict[str, Any] = {"mesh": init_device_mesh("cpu", (distributed.get_world_size(),))}
    if method.name == "fsdp-bf16":
        options["mp_policy"] = MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)
    for module in (*model.blocks, model):
        fully_shard(module, **options)
    if method.name == "fsdp-codecs":
        pycoll.torch.compress_fsdp(model, **method.options)
    return model

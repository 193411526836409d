"""Trainer starts no collective of another library while a fragment is in flight; see test_device_training.py."""

import contextlib
import os
import tempfile
from unittest import mock

import torch
import torch.distributed as dist
from support.cases import RANK, Cases

import pycoll
import pycoll.torch

CASES = Cases()


class Model(torch.nn.Linear):
    def forward(self, input_ids):
        return {"loss": super().forward(input_ids).square().mean()}


def in_flight_during(backend, **arguments):
    """Trains, and returns the names of the calls that began with a fragment in flight."""
    from transformers import Trainer, TrainingArguments

    from pycoll.transformers import distribute

    found = set()

    def watch(owner, name):
        call = getattr(owner, name)

        def watched(*args, **kwargs):
            if trainer.state.global_step and any(each._work for each in trainer._pycoll.optimizer._fragments):
                found.add(name)
            return call(*args, **kwargs)

        stack.enter_context(mock.patch.object(owner, name, watched))

    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        # A fragment leaves after every second step: before a plain step, a log, an epoch and a checkpoint.
        arguments = {"max_steps": 11, "logging_steps": 4, "save_steps": 10, "optim": "sgd"} | arguments
        options = TrainingArguments(folder, per_device_train_batch_size=1, disable_tqdm=True, **arguments)
        trainer = Trainer(Model(2, 2), options, train_dataset=[{"input_ids": torch.ones(2)}] * 12)
        distribute(trainer, pycoll.DiLoCo, sync_every=2, delay=1)
        stack.enter_context(mock.patch.object(dist, "get_backend_config", return_value=f"cuda:{backend}"))
        for name in ("all_gather", "all_gather_into_tensor", "broadcast", "broadcast_object_list", "barrier"):
            watch(dist, name)
        watch(trainer, "training_step")
        trainer.train()
    return found


@CASES.add
def trainer_keeps_the_launch_order():
    os.environ.update(RANK=str(RANK), LOCAL_RANK=str(RANK % torch.cuda.device_count()), WORLD_SIZE="2")
    dist.init_process_group("pycoll", "mpi://")
    assert "cuda:pycoll" in dist.get_backend_config()
    assert in_flight_during("nccl") == {"training_step"}
    assert not in_flight_during("nccl", max_steps=3, include_num_input_tokens_seen="all")
    assert not in_flight_during("nccl", max_steps=3, accelerator_config={"dispatch_batches": True})
    assert "all_gather" in in_flight_during("pycoll", max_steps=5)
    dist.destroy_process_group()

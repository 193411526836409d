"""The runs of Hugging Face's Trainer whose checkpoints are samples. Importing this takes seconds."""

import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from safetensors.torch import load_file
from transformers import PrinterCallback, Trainer, TrainingArguments

import pycoll.transformers

from .workloads import AFTER, BEFORE, Model

RUNS: dict[str, dict[str, Any]] = {
    "int4": {"codec": "int4"},
    "diloco": {"optimizer": pycoll.DiLoCo, "sync_every": 3, "codec": "int4"},
    "error-reset": {"codec": "int8", "error_reset": True},
    "elias": {"codec": "elias:2"},
    "lowrank": {"codec": "lowrank:0.5"},
}


class _Model(Model):
    def forward(self, seed: Any) -> Any:
        return {"loss": super().forward(int(seed))}


def saved_parameters(checkpoint: Path) -> torch.Tensor:
    """Every fourth one."""
    saved = load_file(checkpoint / "model.safetensors")
    return torch.cat([saved["weight"].flatten(), saved["bias"]])[::4]


def run(name: str, output: Path, checkpoint: Path | None = None) -> torch.Tensor:
    """Saves after the steps BEFORE, and returns every fourth parameter after the steps AFTER. Needs torch's group."""
    rank = dist.get_rank()
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", OMP_NUM_THREADS="1")
    steps = {"max_steps": AFTER.stop, "save_steps": BEFORE.stop, "per_device_train_batch_size": 1}
    quiet = {"report_to": "none", "disable_tqdm": True}
    arguments = TrainingArguments(str(output), use_cpu=True, learning_rate=0.05, **steps, **quiet)
    data = [{"seed": 10 + rank}] * 32  # They are equal, so the order in which a Trainer draws them does not matter.
    trainer = Trainer(_Model(name), arguments, train_dataset=data)
    trainer.remove_callback(PrinterCallback)
    if checkpoint:  # Otherwise a run that ignored it would end in the same place.
        torch.nn.init.zeros_(trainer.model.weight)
    pycoll.transformers.distribute(trainer, **RUNS[name]).train(checkpoint and str(checkpoint))
    return torch.nn.utils.parameters_to_vector(trainer.model.parameters()).detach()[::4].clone()

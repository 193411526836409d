"""Gradients of the pretrained models as flat tensors. They are computed once and cached in out/gradients."""

import functools

import torch

from . import BENCH, pretrained

KINDS = ("float32", "bfloat16", "autocast")
_load = functools.cache(pretrained.load)


def gradient(model_name: str, kind: str, batch: int) -> torch.Tensor:
    """Under autocast the gradient is float32, but most of its values were computed in bfloat16."""
    if kind == "bfloat16":
        return gradient(model_name, "float32", batch).bfloat16()
    path = BENCH.parent / f"out/gradients/{model_name}-{kind}-{batch}.bin"
    if not path.exists():
        model, batches = _load(model_name)
        pretrained.backward(model, batches[batch], autocast=kind == "autocast")
        path.parent.mkdir(parents=True, exist_ok=True)
        unfinished = path.with_suffix(".unfinished")
        torch.cat([p.grad.ravel() for p in model.parameters() if p.grad is not None]).numpy().tofile(unfinished)
        unfinished.replace(path)
    return torch.from_file(str(path), size=path.stat().st_size // 4, dtype=torch.float32)


def sample(flat: torch.Tensor, stride: int) -> torch.Tensor:
    """One in every `stride` chunks of 256 KiB, so that all layers keep their share."""
    return torch.cat(flat.split((256 << 10) // flat.itemsize)[::stride])

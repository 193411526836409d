"""The model of the sweep's training steps."""

from collections.abc import Callable
from typing import Any

import torch
from harness.steps import training_step
from torch import nn

from pycoll import Communicator
from sweep.features import Act, require

WIDTHS, BATCH = (40, 400, 1260), 24


def parameters_of(width: int) -> int:
    return 4 * width * (width + 1)


SIZES = tuple(map(parameters_of, WIDTHS))


def network(size: int) -> nn.Sequential:
    """Four layers with one of SIZES parameters. All networks of a size begin with the same weights."""
    width = WIDTHS[SIZES.index(size)]
    torch.manual_seed(0)
    return nn.Sequential(*(part for _ in range(4) for part in (nn.Linear(width, width), nn.Tanh())))


def adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), 1e-4, fused=True)


def batch_of(size: int, seed: int) -> torch.Tensor:
    return torch.randn(BATCH, WIDTHS[SIZES.index(size)], generator=torch.Generator().manual_seed(seed))


def loss_of(model: Callable[[torch.Tensor], torch.Tensor], x: torch.Tensor) -> torch.Tensor:
    return (model(x) - x.sin()).square().mean()


def steps_of(comm: Communicator, size: int, model: nn.Module, optimizer: Any, count: int = 1) -> Act:
    x = batch_of(size, comm.rank)
    step = training_step(optimizer, lambda: loss_of(model, x).backward())
    return lambda: [step() for _ in range(count)]


@torch.no_grad()
def check_training(comm: Communicator, size: int, model: nn.Module, peer: nn.Module, *, is_exact: bool) -> None:
    """The loss has fallen. is_exact: both models took the same steps with exact means, and so have the same loss."""
    x = batch_of(size, comm.rank)
    first, own, theirs = (float(loss_of(each, x)) for each in (network(size), model, peer))
    require(own < first and (not is_exact or abs(own - theirs) < 0.01 * (first - theirs)), f"the loss {own}")

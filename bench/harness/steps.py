"""The harness of whole steps: their model and their loop. turns.py times them side by side."""

from collections.abc import Callable
from typing import Any

from torch import nn

WIDTH, SEQUENCE = 384, 32


def encoder(layers: int, activation: str = "relu") -> nn.Sequential:
    """A transformer of 1.8 M parameters a layer."""
    settings = {"dropout": 0.0, "batch_first": True, "norm_first": True, "activation": activation}
    return nn.Sequential(*(nn.TransformerEncoderLayer(WIDTH, 6, 4 * WIDTH, **settings) for _ in range(layers)))


def training_step(optimizer: Any, backward: Callable[[], object]) -> Callable[[], None]:
    def step() -> None:
        optimizer.zero_grad()
        backward()
        optimizer.step()

    return step

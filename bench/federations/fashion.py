"""Fashion-MNIST (Xiao et al. 2017, of Zalando Research) and a small network for it. It needs no pycoll."""

import functools
import gzip
import itertools
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch

FOLDER = Path("/usr/share/datasets/fashion-mnist")  # Debian's dataset-fashion-mnist
LABELLED = 50_000  # of the 60,000 training images. The others are the server's, without their labels.
LR, BATCH = 0.05, 50


@functools.cache
def images(part: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Of "train" or "t10k", with their labels."""

    def read(name: str, header: int) -> np.ndarray:
        return np.frombuffer(gzip.decompress((FOLDER / f"{part}-{name}-ubyte.gz").read_bytes()), np.uint8, -1, header)

    x = (read("images-idx3", 16).reshape(-1, 784).astype(np.float32) / 255 - 0.286) / 0.353
    return torch.from_numpy(x), torch.from_numpy(read("labels-idx1", 8).astype(np.int64))


def network(seed: int, widths: Sequence[int] = (200,)) -> torch.nn.Module:
    torch.manual_seed(seed)
    layers = []
    for inputs, outputs in itertools.pairwise((784, *widths, 10)):
        layers += [torch.nn.Linear(inputs, outputs), torch.nn.ReLU()]
    return torch.nn.Sequential(*layers[:-1])


def train_epoch(
    model: torch.nn.Module, rows: np.ndarray, random: np.random.Generator, data: Sequence[torch.Tensor] = ()
) -> None:
    """Plain SGD. torch.optim would import torch._dynamo, which a ClientApp would pay for in every round."""
    x, y = data or images("train")
    for batch in torch.from_numpy(rows[random.permutation(len(rows))]).split(BATCH):
        model.zero_grad()
        torch.nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.add_(parameter.grad, alpha=-LR)


def loss(model: torch.nn.Module, x: torch.Tensor, y: torch.Tensor) -> float:
    with torch.no_grad():
        return float(torch.nn.functional.cross_entropy(torch.cat([model(batch) for batch in x.split(BATCH)]), y))


def accuracy(model: torch.nn.Module, validates: bool = False) -> float:
    """Per cent of the test images, or of the server's."""
    x, y = (each[LABELLED:] for each in images("train")) if validates else images("t10k")
    with torch.no_grad():
        return 100 * float((model(x).argmax(1) == y).float().mean())

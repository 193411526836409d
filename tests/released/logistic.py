"""The samples of `examples/logistic.py --save`: models of two and of three classes, with their data and predictions."""

import sys
from pathlib import Path

import numpy as np
from support.launch import check_command

from .workloads import numbers

EXAMPLE = Path(__file__).parents[2] / "examples" / "logistic.py"
CLASSES = (2, 3)


def run(data, folder, *options):
    """Writes the model and its predictions into the folder, and returns both files."""
    model, labels = folder / f"{data.stem}-model.txt", folder / f"{data.stem}-labels.txt"
    check_command([sys.executable, EXAMPLE, "--file", data, "--save", model, "--predictions", labels, *options], 120)
    return model, labels


def write(folder):
    folder.mkdir()
    first, second, noise = (numbers(48, seed) for seed in (1, 2, 3))
    for classes in CLASSES:
        labels = np.digitize(first - second + noise / 2, np.linspace(-1, 1, classes + 1)[1:-1])
        rows = (f"{5 * y} 1:{40 + 9 * a:.3f} 3:{b / 7:.4f}\n" for y, a, b in zip(labels, first, second, strict=True))
        (data := folder / f"{classes}.libsvm").write_text("".join(rows))
        run(data, folder)

"""What clients compute, on lists of arrays as Flower passes them. Only the tasks that train import torch."""

import json
import math
from pathlib import Path
from typing import Any

import numpy as np

Job = dict[str, Any]
Arrays = list[np.ndarray]

TENSORS = 6  # The model without training has as many as the one with training.
SAMPLES = 1000  # Each client trains on this many images, and the server tests on as many.


class Idle:
    """Client c moves all parameters by c + 1."""

    def __init__(self, job: Job) -> None:
        self.count = job["count"]

    def initial(self) -> Arrays:
        return np.array_split(np.zeros(self.count, np.float32), TENSORS)

    def fit(self, client: int, arrays: Arrays, round: int) -> tuple[Arrays, int]:
        for array in arrays:
            array += client + 1
        return arrays, 1

    def score(self, arrays: Arrays) -> list[float]:
        return [float(min(array.min() for array in arrays)), float(max(array.max() for array in arrays))]


class TorchTask:
    model: Any

    def initial(self) -> Arrays:
        return [parameter.detach().numpy() for parameter in self.model.parameters()]

    def assign(self, arrays: Arrays) -> None:
        for own, array in zip(self.initial(), arrays, strict=True):
            own[...] = array


class Training(TorchTask):
    """An epoch of SGD on Fashion-MNIST, with two hidden layers that have about job["count"] parameters."""

    def __init__(self, job: Job) -> None:
        from . import fashion

        width = max(1, round(math.sqrt(398**2 + job["count"]) - 398))  # There are width * (width + 796) + 10.
        self.fashion, self.folder, self.model = fashion, Path(job["shards"]), fashion.network(0, (width, width))

    @staticmethod
    def write_shards(folder: Path, clients: int) -> None:
        """A ClientApp loads its data in every round, so each gets a small file of its own."""
        from . import fashion

        for owner in ("server", *range(clients)):
            x, y = fashion.images("t10k" if owner == "server" else "train")
            rows = (np.arange(SAMPLES) + (0 if owner == "server" else owner * SAMPLES)) % len(y)
            np.savez(folder / f"{owner}.npz", x=x.numpy()[rows], y=y.numpy()[rows])

    def shard(self, owner: int | str) -> tuple[Any, Any]:
        import torch

        with np.load(self.folder / f"{owner}.npz") as file:
            return torch.from_numpy(file["x"]), torch.from_numpy(file["y"])

    def fit(self, client: int, arrays: Arrays, round: int) -> tuple[Arrays, int]:
        self.assign(arrays)
        random = np.random.default_rng([0, round, client])  # TorchClients draws the same batches.
        self.fashion.train_epoch(self.model, np.arange(SAMPLES), random, self.shard(client))
        return self.initial(), SAMPLES

    def score(self, arrays: Arrays) -> float:
        self.assign(arrays)
        return self.fashion.loss(self.model, *self.shard("server"))


class Fashion(TorchTask):
    """The task of bench/run.py federated_accuracy."""

    def __init__(self, job: Job) -> None:
        from . import fashion

        self.fashion, self.seed, self.model = fashion, job["seed"], fashion.network(job["seed"])
        self.parts, self.validates = np.load(job["parts"]), job["validates"]
        self.rows = [self.parts[f"arr_{client}"] for client in range(job["clients"])]
        fashion.images("train")

    def fit(self, client: int, arrays: Arrays, round: int) -> tuple[Arrays, int]:
        self.assign(arrays)
        self.fashion.train_epoch(self.model, self.rows[client], np.random.default_rng([self.seed, round, client]))
        return self.initial(), len(self.rows[client])

    def score(self, arrays: Arrays) -> float:
        self.assign(arrays)
        return self.fashion.accuracy(self.model, self.validates)


Task = Idle | Training | Fashion


def task_of(job: Job) -> Task:
    return Fashion(job) if "parts" in job else Training(job) if "shards" in job else Idle(job)


def write_result(job: Job, **result: Any) -> None:
    """The run ends when the server's file appears, so it appears whole."""
    draft = Path(job["result"]).with_suffix(".draft")
    draft.write_text(json.dumps(result))
    draft.replace(job["result"])

"""Aggregation rules that weigh the clients' models by what they have learned, not by their sample counts alone."""

from __future__ import annotations

import copy
import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from ..base.arguments import check_number, check_whole
from ..errors import InvalidArgument
from .aggregate import Accumulator, Aggregate, RunningMean, blocks, is_finite
from .clients import TorchClients, bind_layout
from .seeds import seeded

if TYPE_CHECKING:
    import torch


@dataclass(frozen=True)
class Fisher(Aggregate):
    """Fisher-weighted merging (Matena and Raffel 2022): each parameter follows the clients that it matters most to.

    A client's weight for a parameter is its sample count times (its Fisher information + damping). Each client
    estimates the Fisher information from at most `samples` samples, and sends it uncompressed with its update. A large
    `damping` gives the mean.
    """

    samples: int = 100
    damping: float = 1e-4

    def __post_init__(self) -> None:
        check_whole("Fisher", "samples", self.samples, 1)
        check_number("Fisher", "damping", self.damping, above=0, below=math.inf)

    def accumulator(self, parameters: np.ndarray, round: int) -> Accumulator:
        """Returns an accumulator whose add() takes the client's Fisher information after the weight."""
        return _FisherMean(parameters.size, self.damping)


class _FisherMean:
    def __init__(self, count: int, damping: float) -> None:
        self._total, self._weights, self._damping = np.zeros(count), np.zeros(count), damping

    def add(self, update: np.ndarray, weight: int, fisher: Any = None) -> None:
        for block in blocks(update.size):
            weights = weight * (fisher[block].astype(np.float64) + self._damping)
            self._total[block] += weights * update[block]
            self._weights[block] += weights

    def result(self) -> np.ndarray:
        self._total /= self._weights
        return self._total


@dataclass(frozen=True, eq=False)
class Distill(Aggregate):
    """Ensemble distillation (FedDF, Lin et al. 2020): the server trains the averaged model to predict like the clients.

    Each round takes `steps` steps of Adam on batches of `batch`, with a learning rate that falls from `lr` as a cosine.
    The target is softmax(the clients' mean logits / temperature); each client with samples has the same weight.

    model: a classifier like the clients', which is copied.
    inputs: unlabelled samples at the server; other processes may give None.
    """

    model: torch.nn.Module = field(repr=False)
    inputs: Any = field(repr=False)
    steps: int = 50
    batch: int = 128
    lr: float = 1e-4
    temperature: float = 1.0
    seed: int = 0

    def __post_init__(self) -> None:
        check_whole("Distill", "steps", self.steps, 1)
        check_whole("Distill", "batch", self.batch, 1)
        check_whole("Distill", "seed", self.seed, 0)
        check_number("Distill", "lr", self.lr, above=0, below=math.inf)
        check_number("Distill", "temperature", self.temperature, above=0, below=math.inf)

    def accumulator(self, parameters: np.ndarray, round: int) -> Accumulator:
        """Returns an accumulator that keeps the sums of the updates and of the logits, and no client's model."""
        return _Distillation(self, parameters, round)


class _Distillation:
    def __init__(self, rule: Distill, parameters: np.ndarray, round: int) -> None:
        import torch

        if not torch.is_tensor(rule.inputs) or not len(rule.inputs):
            got = "empty" if torch.is_tensor(rule.inputs) else f"a {type(rule.inputs).__name__}"
            raise InvalidArgument(f"Distill: the server's inputs are {got}, wanted a tensor of unlabelled samples")
        self._rule, self._parameters, self._round = rule, parameters, round
        self._student = TorchClients(copy.deepcopy(rule.model), None, [])
        # The array's length tells whether the clients exchange statistics or frozen weights.
        self._layout = bind_layout(self._student, "average")
        if self._layout.count > parameters.size:
            self._layout = bind_layout(self._student, "local")
        elif self._layout.count < parameters.size:
            self._layout.include_frozen()
        if (own := self._layout.read()).shape != parameters.shape or own.dtype != parameters.dtype:
            raise InvalidArgument(
                f"Distill: the model has parameters {own.dtype}[{own.size}], wanted the clients' "
                f"{parameters.dtype}[{parameters.size}]"
            )
        self._random = np.random.default_rng([rule.seed, round])
        rows = self._random.permutation(len(rule.inputs))[: rule.steps * rule.batch]
        self._inputs = rule.inputs[torch.from_numpy(rows)].to(next(rule.model.parameters()).device)
        self._mean, self._teacher_count = RunningMean(parameters.size), 0
        self._logit_sum: Any = 0

    def add(self, update: np.ndarray, weight: int) -> None:
        import torch

        from .model.forward import logits_of

        self._mean.add(update, weight)
        self._student.assign(self._parameters + update.astype(self._parameters.dtype, copy=False))
        model = self._student.model.eval()
        with torch.no_grad():
            logits = torch.cat([logits_of(model(batch)) for batch in self._inputs.split(self._rule.batch)])
        if weight and logits.isfinite().all():
            self._logit_sum, self._teacher_count = self._logit_sum + logits.double(), self._teacher_count + 1

    def result(self) -> np.ndarray:
        import torch

        from .model.forward import logits_of
        from .model.steps import Weights

        rule, mean = self._rule, self._mean.result()
        if not self._teacher_count or not is_finite(mean):
            return mean
        self._student.assign((self._parameters + mean).astype(self._parameters.dtype))
        model, weights = self._student.model, Weights(self._layout)
        self._layout.buffers.start_training(model, rule.batch)
        targets = (self._logit_sum / (self._teacher_count * rule.temperature)).softmax(1)
        optimizer = torch.optim.Adam(weights.masters.values(), rule.lr)
        with seeded(model, rule.seed, self._round), torch.enable_grad():
            for step in range(rule.steps):
                rows = torch.from_numpy(self._random.integers(len(targets), size=rule.batch))
                logits = logits_of(model(self._inputs[rows])) / rule.temperature
                optimizer.param_groups[0]["lr"] = rule.lr * (1 + math.cos(math.pi * step / rule.steps)) / 2
                loss = torch.nn.functional.cross_entropy(logits, targets[rows].to(logits.dtype))
                weights.step(optimizer, weights.gradients(loss))
        return self._layout.read().astype(np.float64) - self._parameters

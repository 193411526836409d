"""The tasks of the training suite."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import nn

from . import data, models
from .muon import Float32Muon


@dataclass(frozen=True)
class Task:
    """batch: examples per rank and step. classifies: the task is judged by accuracy instead of loss.

    outliers: one batch in a hundred is so many times too large, as when it was not normalized.
    """

    data: Callable[[], data.Data]
    model: Callable[[], nn.Module]
    optimizer: Callable[..., torch.optim.Optimizer]
    lr: float
    ranks: int
    steps: int
    batch: int
    classifies: bool = False
    iid: bool = True
    clips: bool = True
    final_lr_fraction: float = 0.0
    muon: Callable[..., torch.optim.Optimizer] | None = None
    outliers: int = 1

    @property
    def whole_batch(self) -> int:
        """The examples of all ranks in a step."""
        return self.batch * self.ranks

    def optimizers(self, model: nn.Module) -> list[torch.optim.Optimizer]:
        """If there is a `muon`, it takes the matrices of the model's blocks."""
        trained = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
        hidden = [name for name, p in trained.items() if self.muon and name.startswith("blocks") and p.dim() == 2]
        matrices = [trained.pop(name) for name in hidden]
        muon = [self.muon(matrices, self.lr)] if self.muon else []
        return [self.optimizer(trained.values(), self.lr), *muon]

    def lr_at(self, step: int) -> float:
        """A warm-up over 5 % of the steps, and cosine decay."""
        cosine = 0.5 + 0.5 * math.cos(math.pi * step / self.steps)
        return self.lr * min(1, 20 * (step + 1) / self.steps) * (cosine + self.final_lr_fraction * (1 - cosine))

    def batches(self, rank: int, seed: int) -> tuple[torch.Tensor, ...]:
        """The indices of each step's examples. torch's generator must be in the same state on all ranks."""
        count = len(self.data().train.x)
        share = (torch.randperm(count) if self.iid else torch.arange(count)).chunk(self.ranks)[rank]
        torch.manual_seed(100 * seed + rank)
        epochs = [share[torch.randperm(len(share))] for _ in range(self.steps * self.batch // len(share) + 1)]
        return torch.cat(epochs).split(self.batch)[: self.steps]

    def factors(self, rank: int, seed: int) -> list[int]:
        """By what each step's examples are multiplied."""
        drawn = torch.rand(self.steps, generator=torch.Generator().manual_seed(100 * seed + rank))
        return [self.outliers if each < 0.01 else 1 for each in drawn.tolist()]

    def step(self, model: nn.Module, optimizers: Sequence[Any], x: torch.Tensor, y: torch.Tensor) -> None:
        for optimizer in optimizers:
            optimizer.zero_grad()
        loss_of(model(x), y).backward()
        if self.clips:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for optimizer in optimizers:
            optimizer.step()

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """The held-out loss, and the accuracy in per cent."""
        test, loss, correct = self.data().test, 0.0, 0
        model.eval()
        for x, y in zip(test.x.split(4 * self.batch), test.y.split(4 * self.batch), strict=True):
            logits = model(x)
            loss += float(loss_of(logits, y)) * y.numel()
            correct += 0 if y.is_floating_point() else int((logits.argmax(-1) == y).sum())
        return {"loss": loss / test.y.numel(), "accuracy": 100 * correct / test.y.numel()}


class SplitTask(Task):
    """`batch` is that of all ranks together. A step has the same examples on any number of ranks."""

    @property
    def whole_batch(self) -> int:
        return self.batch

    def batches(self, rank: int, seed: int) -> tuple[torch.Tensor, ...]:
        generator = torch.Generator().manual_seed(seed)
        rows = torch.randint(len(self.data().train.x), (self.steps, self.batch), generator=generator)
        return tuple(rows[:, rank :: self.ranks])


class ControlTask(Task):
    """DDPG. The actor's loss also fills the critic's gradients, which the loop discards. x: states. y: actions."""

    def optimizers(self, model: Any) -> list[torch.optim.Optimizer]:
        return [self.optimizer(network.parameters(), self.lr) for network in (model.critic, model.actor)]

    def step(self, model: Any, optimizers: Sequence[Any], x: torch.Tensor, y: torch.Tensor) -> None:
        for optimizer, loss in zip(optimizers, (model.critic_loss, model.actor_loss), strict=True):
            optimizer.zero_grad()
            loss(x, y).backward()
            optimizer.step()

    @torch.no_grad()
    def evaluate(self, model: Any) -> dict[str, float]:
        states = self.data().test.x
        return {"loss": float(model.cost(states + model.actor(states)).mean()), "accuracy": 0.0}


def loss_of(logits: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    if labels.is_floating_point():
        return nn.functional.mse_loss(logits, labels)
    return nn.functional.cross_entropy(logits.flatten(0, -2), labels.flatten())


_ADAMW = partial(torch.optim.AdamW, fused=True)
_PRETRAINING = partial(_ADAMW, betas=(0.9, 0.95))
_MUON = partial(torch.optim.Muon, adjust_lr_fn="match_rms_adamw")
_SGD = partial(torch.optim.SGD, momentum=0.9, weight_decay=5e-4, fused=True)

_WORDS = Task(data.words, models.WordModel, _PRETRAINING, 4e-3, ranks=4, steps=800, batch=4)
_MINILM = Task(data.topics, models.TopicClassifier, _ADAMW, 5e-5, ranks=2, steps=128, batch=8, classifies=True)
_CNN = Task(data.clothes, partial(models.cnn, nn.BatchNorm2d), _SGD, 0.05, 4, 800, 16, classifies=True, clips=False)
_DENOISE = Task(data.noisy_clothes, models.Denoiser, _ADAMW, 6e-3, ranks=2, steps=800, batch=16, clips=False)
_DECAYING = partial(_PRETRAINING, weight_decay=0.1)

ORDINARY_TASKS = {
    "gpt": Task(data.documentation, models.ByteModel, _DECAYING, 4e-3, 4, 2000, 4, final_lr_fraction=0.1),
    "words": _WORDS,
    "words-non-iid": replace(_WORDS, iid=False),
    "minilm": _MINILM,
    "minilm-lora": replace(_MINILM, model=partial(models.TopicClassifier, lora=True), lr=1e-3),
    "cnn": _CNN,
    "cnn-non-iid": replace(_CNN, model=partial(models.cnn, partial(nn.GroupNorm, 4)), iid=False),
    "denoise": _DENOISE,
    "denoise-4": replace(_DENOISE, ranks=4, lr=1.2e-2),
    "muon": Task(data.documentation, models.ByteModel, _DECAYING, 2e-2, 2, 480, 4, muon=_MUON),
    # These two test whether a recipe generalizes, so avoid tuning on them.
    "distilgpt2": Task(data.verbs, models.PretrainedGPT2, _ADAMW, 1e-4, ranks=2, steps=80, batch=1),
    "lstm": Task(data.clothes, models.RowLSTM, _ADAMW, 3e-3, ranks=4, steps=800, batch=16, classifies=True),
}

_AUTOENCODER = Task(data.small_clothes, models.autoencoder, _ADAMW, 3e-3, ranks=2, steps=400, batch=64)

# These are hard for error feedback. The plain autoencoder shows what the outliers add.
STRESS_TASKS = {
    "actor-critic": ControlTask(data.moves, models.ActorCritic, torch.optim.Adam, 2e-3, ranks=2, steps=400, batch=128),
    "autoencoder": _AUTOENCODER,
    "outliers": replace(_AUTOENCODER, outliers=100),
    "regression": Task(data.sines, models.regressor, _ADAMW, 1e-2, ranks=2, steps=600, batch=256, clips=False),
}

_WIDE = Task(partial(data.words, 2048), partial(models.WordModel, 2048, 256), _PRETRAINING, 1e-3, 2, 1200, 16)

# These have matrices that are wide enough for low-rank factors, as "minilm" has.
WIDE_TASKS = {
    "distilgpt2-all": Task(data.verbs, partial(models.PretrainedGPT2, trains_all=True), _ADAMW, 1e-4, 2, 30, 8),
    "width-256": _WIDE,
    "width-256-muon": replace(_WIDE, muon=Float32Muon, lr=2e-3),
    "recommender": Task(data.ratings, models.Recommender, _ADAMW, 2e-2, ranks=2, steps=600, batch=256, clips=False),
}

RANKS = 2, 8, 32
SCALED = {
    "transformer": SplitTask(
        partial(data.words, 1024), partial(models.WordModel, 1024, 256), _PRETRAINING, 1e-3, 2, 300, 32
    ),
    "diffusion": SplitTask(data.noisy_clothes, models.Denoiser, _PRETRAINING, 1.6e-2, ranks=2, steps=300, batch=1024),
}
# These show the loss against the ranks. Their dense runs would all be alike, so only the first of each has one.
SCALING_TASKS = {f"{name}/{ranks}": replace(task, ranks=ranks) for name, task in SCALED.items() for ranks in RANKS}
TASKS = ORDINARY_TASKS | STRESS_TASKS | WIDE_TASKS | SCALING_TASKS


def reference_of(task: str) -> str:
    """The task whose dense runs it is compared with."""
    return f"{task.partition('/')[0]}/{RANKS[0]}" if task in SCALING_TASKS else task

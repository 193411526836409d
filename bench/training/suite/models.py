"""The models of the training suite. Classifiers return logits, with the classes in the last dimension."""

import copy
from collections.abc import Callable
from itertools import pairwise

import torch
from gpt.model import GPT
from torch import nn

from .data import DISTILGPT2, MINILM, RATED, WORDS


class WordModel(nn.Module):
    """A small transformer whose tied embedding table is most of its parameters."""

    def __init__(self, vocabulary: int = WORDS, width: int = 64, context: int = 32) -> None:
        super().__init__()
        self.table = nn.Parameter(0.02 * torch.randn(vocabulary, width))
        self.positions = nn.Parameter(0.02 * torch.randn(context, width))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                width, max(2, width // 64), 4 * width, 0.0, "gelu", batch_first=True, norm_first=True
            )
            for _ in range(2)
        )
        for parameter in self.blocks.parameters():
            if parameter.dim() > 1:
                nn.init.normal_(parameter, std=0.02)
        self.norm, self.mask = nn.LayerNorm(width), nn.Transformer.generate_square_subsequent_mask(context)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = nn.functional.embedding(tokens, self.table) + self.positions
        for block in self.blocks:
            x = block(x, self.mask, is_causal=True)
        return self.norm(x) @ self.table.T


class ByteModel(GPT):
    """The GPT of the language model example."""

    def __init__(self) -> None:
        super().__init__(width=64, layers=2, context=64)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        return self.head(self.norm(self.blocks(self.tokens(rows) + self.places.weight)))


class TopicClassifier(nn.Module):
    """Pretrained MiniLM with a new head on the mean of its states."""

    def __init__(self, lora: bool = False) -> None:
        import peft
        from transformers import AutoModel

        super().__init__()
        self.head, body = nn.Linear(384, 26), AutoModel.from_pretrained(MINILM, add_pooling_layer=False)
        self.body = peft.get_peft_model(body, peft.LoraConfig(r=8, lora_alpha=16)) if lora else body

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        mask = tokens != 0
        states = self.body(input_ids=tokens, attention_mask=mask).last_hidden_state
        return self.head((states * mask[..., None]).sum(1) / mask.sum(1, keepdim=True))


class PretrainedGPT2(nn.Module):
    """Unless `trains_all`, only its last two blocks train, which keeps a run short on a CPU."""

    def __init__(self, trains_all: bool = False) -> None:
        from transformers import AutoModelForCausalLM

        super().__init__()
        self.body = AutoModelForCausalLM.from_pretrained(DISTILGPT2).requires_grad_(trains_all)
        self.body.transformer.h[-2:].requires_grad_(True)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.body(tokens, use_cache=False).logits


class RowLSTM(nn.Module):
    """Reads an image two rows at a time."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm, self.head = nn.LSTM(56, 96, batch_first=True), nn.Linear(96, 10)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return self.head(self.lstm(images.view(-1, 14, 56))[0][:, -1])


class Denoiser(nn.Module):
    """A residual MLP that predicts the velocity of a diffusion process, and returns the noise that follows from it."""

    def __init__(self, pixels: int = 196, width: int = 192, frequencies: int = 16) -> None:
        super().__init__()
        self.frequencies = torch.arange(frequencies)
        self.first, self.last = nn.Linear(pixels + frequencies, width), nn.Linear(width, pixels)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(width), nn.Linear(width, width), nn.SiLU()) for _ in range(2)
        )

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        noisy, angle = rows[:, :-1], rows[:, -1:]
        x = self.first(torch.cat([noisy, torch.cos(angle * self.frequencies)], 1))
        for block in self.blocks:
            x = x + block(x)
        return angle.sin() * noisy + angle.cos() * self.last(x)


class Recommender(nn.Module):
    """Matrix factorization. A step uses few rows of its two tables."""

    def __init__(self, width: int = 64) -> None:
        super().__init__()
        self.users, self.items = (nn.Embedding.from_pretrained(torch.randn(RATED, width) / 10, False) for _ in "ui")

    def forward(self, pairs: torch.Tensor) -> torch.Tensor:
        return (self.users(pairs[:, 0]) * self.items(pairs[:, 1])).sum(1)


def cnn(norm: Callable[[int], nn.Module]) -> nn.Module:
    layers: list[nn.Module] = []
    for before, after in (1, 16), (16, 32), (32, 64):
        layers += [nn.Conv2d(before, after, 3, 2, 1, bias=False), norm(after), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(1024, 10))


class ActorCritic(nn.Module):
    """An action moves a point, which is to reach the origin."""

    def __init__(self) -> None:
        super().__init__()
        self.critic, self.actor = _mlp(16, 64, 64, 1), nn.Sequential(_mlp(8, 64, 64, 8), nn.Tanh())
        self.target = copy.deepcopy(self.critic).requires_grad_(False)

    @staticmethod
    def cost(points: torch.Tensor) -> torch.Tensor:
        return points.square().mean(1, keepdim=True)

    def critic_loss(self, states: torch.Tensor, actions: torch.Tensor) -> torch.Tensor:
        """It also moves the target network towards the critic."""
        with torch.no_grad():
            for slow, fast in zip(self.target.parameters(), self.critic.parameters(), strict=True):
                slow.lerp_(fast, 0.005)
            after = states + actions
            values = 0.9 * self.target(torch.cat([after, self.actor(after)], 1)) - self.cost(after)
        return nn.functional.mse_loss(self.critic(torch.cat([states, actions], 1)), values)

    def actor_loss(self, states: torch.Tensor, _: torch.Tensor) -> torch.Tensor:
        return -self.critic(torch.cat([states, self.actor(states)], 1)).mean()


def autoencoder() -> nn.Module:
    return nn.Sequential(_mlp(196, 96, 32), _mlp(32, 96, 196))


def regressor() -> nn.Module:
    return _mlp(16, 96, 96, 16, activation=nn.SiLU)


def _mlp(*widths: int, activation: Callable[[], nn.Module] = nn.ReLU) -> nn.Module:
    layers = [layer for before, after in pairwise(widths) for layer in (nn.Linear(before, after), activation())]
    return nn.Sequential(*layers[:-1])

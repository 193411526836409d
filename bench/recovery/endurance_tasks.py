"""What endurance.py trains: scikit-learn's digits, by the examples' convolutional network or by a small transformer."""

import harness  # noqa: F401 (It makes the examples importable.)
import torch
from torch import nn

# isort: split
import digits

MODELS = ("convolutions", "transformer")
BATCH = 64
X, Y, X_TEST, Y_TEST = digits.load(0, torch.float32)


class Transformer(nn.Module):
    """The eight rows of an image are its tokens."""

    def __init__(self, width: int = 48) -> None:
        super().__init__()
        self.rows, self.places = nn.Linear(8, width), nn.Parameter(torch.randn(8, width))
        self.layers = nn.Sequential(
            *(nn.TransformerEncoderLayer(width, 4, 2 * width, 0.0, "gelu", batch_first=True) for _ in range(2))
        )
        self.classes = nn.Linear(width, 10)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return self.classes(self.layers(self.rows(images[:, 0]) + self.places).mean(1))


def build(name: str, seed: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(seed)
    model = Transformer() if name == "transformer" else digits.build(seed, torch.float32)
    return model, torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)


def loss_of(model: nn.Module, samples: list[int] | torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(model(X[samples]), Y[samples])


def accuracy_of(model: nn.Module) -> float:
    return (model(X_TEST).argmax(1) == Y_TEST).double().mean().item()


def accuracy_alone(name: str, seed: int, epochs: int) -> float:
    """Of one process, with the same global batch."""
    model, optimizer = build(name, seed)
    for _ in range(epochs):
        for samples in torch.randperm(len(X)).split(BATCH):
            optimizer.zero_grad()
            loss_of(model, samples).backward()
            optimizer.step()
    return accuracy_of(model)

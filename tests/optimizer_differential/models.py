"""The layers and torch optimizers of drawn scripts. All are smooth, so that none magnifies a rounding error much."""

from functools import partial

import torch
from torch import nn

WIDTH = 6


class Linear(nn.Module):
    def __init__(self, own):
        """own: a generator for what no checkpoint has."""
        super().__init__()
        self.linear = nn.Linear(WIDTH, WIDTH)

    def forward(self, x, turn):
        """turn: the step and the worker."""
        return self.linear(x)


class Norm(nn.Module):
    def __init__(self, own):
        super().__init__()
        self.linear, self.norm = nn.Linear(WIDTH, WIDTH, bias=False), nn.BatchNorm1d(WIDTH)

    def forward(self, x, turn):
        return self.norm(self.linear(x))


class Constants(Linear):
    def __init__(self, own):
        super().__init__(own)
        self.register_buffer("shift", torch.randn(WIDTH))
        self.register_buffer("order", torch.randperm(WIDTH, generator=own), persistent=False)

    def forward(self, x, turn):
        return self.linear(x[:, self.order] + self.shift)


class Center(Linear):
    """Training both changes and reads its buffer."""

    def __init__(self, own, is_in_place):
        super().__init__(own)
        self.register_buffer("mean", torch.randn(WIDTH))
        self.is_in_place = is_in_place

    def forward(self, x, turn):
        mean = self.mean.lerp(x.detach().mean(0), 0.5)
        self.mean = self.mean.copy_(mean) if self.is_in_place else mean
        return self.linear(x - self.mean)


class Spectral(Linear):
    def __init__(self, own):
        super().__init__(own)
        nn.utils.parametrizations.spectral_norm(self.linear)


class Tied(Linear):
    def __init__(self, own):
        super().__init__(own)
        self.again = nn.Linear(WIDTH, WIDTH)
        self.again.weight = self.linear.weight

    def forward(self, x, turn):
        return self.again(self.linear(x).tanh())


class Branch(Linear):
    """In some steps no worker takes it, and in the others only some do."""

    def forward(self, x, turn):
        step, worker = turn
        return self.linear(x) if step % 3 != 2 and (step + worker) % 2 else x


LAYERS = {
    "linear": Linear,
    "norm": Norm,
    "constants": Constants,
    "center": partial(Center, is_in_place=True),
    "assigned center": partial(Center, is_in_place=False),
    "spectral": Spectral,
    "tied": Tied,
    "branch": Branch,
}


class Model(nn.Module):
    def __init__(self, script, rank, start):
        """start: the first step. A resumed script draws other weights, so it must load all."""
        super().__init__()
        seed = 100 * script.seed + rank * script.has_own_seeds
        own = torch.Generator().manual_seed(seed)
        torch.manual_seed(seed + 10 * start)
        self.layers = nn.ModuleList(LAYERS[kind](own) for kind, _, _ in script.layers)
        self.head = nn.Linear(WIDTH, 2)
        self.to(getattr(torch, script.dtype))

    def forward(self, x, turn):
        for layer in self.layers:
            x = x + layer(x, turn).tanh()
        return self.head(x)


class Layerwise(torch.optim.Optimizer):
    """Divides a parameter's momentum by its norm, as LARS does."""

    def __init__(self, params, lr=0.1):
        super().__init__(params, {"lr": lr})

    def norms(self, momenta):
        return [each.norm() for each in momenta]

    def step(self, closure=None):
        loss = closure and closure()
        rates = {p: group["lr"] for group in self.param_groups for p in group["params"] if p.grad is not None}
        with torch.no_grad():
            momenta = [self.state[p].setdefault("momentum", torch.zeros_like(p)).lerp_(p.grad, 0.5) for p in rates]
            for (p, rate), momentum, norm in zip(rates.items(), momenta, self.norms(momenta), strict=True):
                p.sub_(rate * momentum / (norm + 0.01))
        return loss


class Coupled(Layerwise):
    """Divides by the norm of all momenta."""

    def norms(self, momenta):
        return [sum(each.square().sum() for each in momenta) ** 0.5] * len(momenta)


# With the usual eps, the step of a gradient near 0 would be its sign.
OPTIMIZERS = {
    "SGD": partial(torch.optim.SGD, lr=0.1),
    "Nesterov": partial(torch.optim.SGD, lr=0.05, momentum=0.9, nesterov=True, weight_decay=0.1, foreach=True),
    "AdamW": partial(torch.optim.AdamW, lr=0.02, eps=1e-2, weight_decay=0.5),
    "fused Adam": partial(torch.optim.Adam, lr=0.02, eps=1e-2, amsgrad=True, fused=True),
    "NAdam": partial(torch.optim.NAdam, lr=0.02, eps=1e-2),
    "RMSprop": partial(torch.optim.RMSprop, lr=0.005, eps=1e-2, momentum=0.5, centered=True),
    "Adagrad": partial(torch.optim.Adagrad, lr=0.05, lr_decay=0.1, initial_accumulator_value=0.01),
    "Adafactor": partial(torch.optim.Adafactor, lr=0.05, eps=(1e-2, 1e-3)),
    "Muon": partial(torch.optim.Muon, lr=0.05),
    "Layerwise": Layerwise,
    "Coupled": Coupled,
}

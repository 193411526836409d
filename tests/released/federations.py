"""The samples of federations with frozen weights, with buffers, and with a ledger of two noise levels."""

from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import torch

import pycoll
from pycoll import federated

from .workloads import AFTER, BEFORE, Clients, numbers

NAMES = ("frozen", "buffers", "statistics", "private", "local", "average")  # The last two are values of `frozen=`.
PRIVATE = federated.Method(sample=federated.Poisson(0.5), privacy=federated.Central(1.0, 3.0, seed=1), seed=2)


class _PartlyFrozen(torch.nn.Module):
    def __init__(self, norm: torch.nn.Module) -> None:
        super().__init__()
        self.frozen = torch.nn.Parameter(torch.from_numpy(numbers(8, 1)), requires_grad=False)
        self.weight = torch.nn.Parameter(torch.from_numpy(numbers(8, 2)))
        self.norm = norm

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.norm(x + self.frozen) * self.weight


def build(name: str, comm: pycoll.Communicator) -> federated.Federation:
    if name == "private":
        return federated.Federation(Clients(), PRIVATE, comm)
    model = _PartlyFrozen(torch.nn.BatchNorm1d(8) if name in ("buffers", "statistics") else torch.nn.Identity())
    data = [tuple(torch.from_numpy(numbers(96, 3 + 2 * c + i)).view(12, 8) for i in (0, 1)) for c in range(2)]
    clients = federated.TorchClients(model, torch.nn.functional.mse_loss, data, batch=12)
    options = {"frozen": name} if name in ("local", "average") else {}
    codecs = {"codec": "topk:0.25", "downlink": "bf16", "feedback": False} if name == "statistics" else {}
    return federated.Federation(clients, federated.Method(optimizer=federated.FedAvgM(0.5), **codecs), comm, **options)


def begun(name: str, comm: pycoll.Communicator) -> federated.Federation:
    """After the rounds BEFORE. A private one has run three of them with less noise."""
    federation = build(name, comm)
    method = federation.method
    if method.privacy:
        federation.method = replace(method, privacy=replace(method.privacy, noise=1.5))
    federation.run(3)
    federation.method = method
    federation.run(len(BEFORE) - 3)
    return federation


def write(comm: pycoll.Communicator, folder: Path) -> None:
    """Each as a state and as a file."""
    folder.mkdir(exist_ok=True)
    for name in NAMES:
        federation = begun(name, comm)
        state = deepcopy(federation.state_dict())
        if federation.is_server:
            federation.save(folder / f"{name}.npz")
        federation.run(len(AFTER))
        if federation.is_server:
            torch.save({"state": state, "later": federation.parameters}, folder / f"{name}.pt")

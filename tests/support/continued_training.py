"""A small training run that goes on when ranks are lost."""

import hashlib
import importlib
from pathlib import Path
from typing import Any

import pytest

import pycoll

torch = pytest.importorskip("torch")
importlib.import_module("torch._dynamo")  # a process's first optimizer does, for seconds: once for all children
STEPS, FIRST = 24, 8


class Training:
    """Of a small model, whose gradients come in several buckets. member: whose data it sees."""

    set_to_none = True

    def __init__(self, comm: pycoll.Communicator, member: int, codec: Any, **options: Any) -> None:
        torch.manual_seed(0)
        self.member = member
        self.model = torch.nn.Sequential(torch.nn.Linear(40, 90), torch.nn.Tanh(), torch.nn.Linear(90, 7))
        inner = torch.optim.SGD(self.model.parameters(), 0.05)
        named = self.model.named_parameters()
        self.optimizer = pycoll.DistributedOptimizer(inner, named, comm, 8000, codec, **options)

    def step(self, step: int) -> None:
        data = torch.Generator().manual_seed(1000 * self.member + step)
        x, y = torch.randn(16, 40, generator=data), torch.randn(16, 7, generator=data)
        self.optimizer.zero_grad(self.set_to_none)
        torch.nn.functional.mse_loss(self.model(x), y).backward()
        self.update()

    def update(self) -> None:
        self.optimizer.step()

    def save(self, file: Path) -> None:
        torch.save([self.model.state_dict(), self.optimizer.state_dict()], file)

    def load(self, file: Path, comm: pycoll.Communicator) -> None:
        parameters, state = torch.load(file, weights_only=False)
        if "pycoll" in state:
            state["pycoll"].update(rank=comm.rank, ranks=comm.size)  # it keeps what was its own, as survivors do
        self.model.load_state_dict(parameters)
        self.optimizer.load_state_dict(state)

    def hash(self) -> str:
        parts = [p.detach().numpy().tobytes() for p in self.model.parameters()]
        return hashlib.sha256(b"".join(parts)).hexdigest()

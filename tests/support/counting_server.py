"""A parameter server that counts its pushes."""

import importlib
from typing import Any

import pytest

import pycoll

torch = pytest.importorskip("torch")
importlib.import_module("torch._dynamo")  # a process's first optimizer does, for seconds: once for all children
SIZE, PUSHES = 3000, 60


def counting(comm: pycoll.Communicator, **options: Any) -> pycoll.ParameterServer:
    """Every push of ones adds one to all parameters."""
    named = [(name, torch.nn.Parameter(torch.zeros(SIZE))) for name in "abcd"]
    optimizer = torch.optim.SGD([p for _, p in named], lr=1.0)
    return pycoll.ParameterServer(optimizer, named, comm, on_failure="continue", piece_bytes=4000, **options)

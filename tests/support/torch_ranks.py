"""Runs a function on ranks that have a process group."""

import pytest

from support.launch import run_group

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402


def run(size, body, backend="pycoll", killed=()):
    """Calls body(group) with the default group."""
    run_group(size, lambda _: body(dist.group.WORLD), backend=backend, killed=killed)

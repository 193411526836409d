"""A checkpoint of 0.8.0's DistributedOptimizer(delay=1) opens in an optimizer without a delay."""

import warnings
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402

import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402

SAMPLE = Path(__file__).parents[1] / "released" / "delay-1" / "checkpoint.pt"


def test_it_keeps_the_weights_and_the_state_of_all_four_steps():
    def run(comm):
        saved = torch.load(SAMPLE)["checkpoints"][comm.rank]
        net = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 64))
        optimizer = pycoll.DistributedOptimizer(torch.optim.AdamW(net.parameters()), net.named_parameters(), comm)
        optimizer.load_state_dict(saved["optimizer"])
        net.load_state_dict(saved["model"])
        torch.testing.assert_close(optimizer.state_dict()["state"], saved["optimizer"]["state"], rtol=0, atol=0)
        net(torch.full([1, 64], comm.rank + 1.0)).sum().backward()
        optimizer.step()
        assert {int(each["step"]) for each in optimizer.state.values()} == {5}
        optimizer.close()
        return nn.utils.parameters_to_vector(net.parameters()).detach()

    with warnings.catch_warnings(action="error", category=RuntimeWarning):
        assert torch.equal(*loopback.run(2, run))

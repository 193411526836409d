"""The wrappers around the schedulefree package's AdamW, whose eval() and train() change the weights."""

import pytest

import pycoll
from pycoll import loopback

torch, schedulefree = pytest.importorskip("torch"), pytest.importorskip("schedulefree")


def evaluated_weights(comm, kind, evaluate_every):
    generator, weights = torch.Generator().manual_seed(comm.rank), torch.nn.Parameter(torch.ones(16, 16))
    optimizer = kind(schedulefree.AdamWScheduleFree([weights], lr=0.01), comm=comm)
    for step in range(1, 25):
        optimizer.train()
        optimizer.zero_grad()
        (weights - torch.randn(16, 16, generator=generator)).square().sum().backward()
        optimizer.step()
        if step % evaluate_every == 0:
            optimizer.eval()
    result = weights.detach().clone()
    optimizer.close()
    return result


@pytest.mark.parametrize(
    ("kind", "reference"), [("ShardedOptimizer", "DistributedOptimizer"), ("LocalSGD", "LocalSGD")]
)
def test_evaluations_do_not_change_training(kind, reference):
    def run(comm):
        got = evaluated_weights(comm, getattr(pycoll, kind), 3)
        torch.testing.assert_close(got, evaluated_weights(comm, getattr(pycoll, reference), 24))
        assert got.mean() < 0.95

    loopback.run(2, run, timeout=60)

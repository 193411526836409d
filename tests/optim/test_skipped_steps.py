"""A gradient that the script discards does not arrive later, through the residuals of a two-bit codec."""

import pytest

torch = pytest.importorskip("torch")

import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402


def gradient(rank, step):
    return torch.randn(64, 64, generator=torch.Generator().manual_seed(10 * step + rank))


@pytest.mark.parametrize("kind", [pycoll.DistributedOptimizer, pycoll.ShardedOptimizer])
def test_the_step_after_an_outlier_has_the_usual_error(kind):
    def body(comm):
        weights = torch.nn.Parameter(torch.zeros(64, 64))
        codec = pycoll.Compression("elias:2", intra_node=True)
        optimizer = kind(torch.optim.SGD([weights], 1.0), None, comm, codec=codec)
        (1e4 * weights * gradient(comm.rank, 0)).sum().backward()
        optimizer.zero_grad()
        (weights * gradient(comm.rank, 1)).sum().backward()
        optimizer.step()
        # Two bits err by less than half of the gradient. The outlier's error would be thousands of times as large.
        mean = (gradient(0, 1) + gradient(1, 1)) / 2
        assert 0 < (weights.detach() + mean).norm() < mean.norm()
        optimizer.close()

    loopback.run(2, body)

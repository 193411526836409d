"""With PYCOLL_INVARIANT=1, the norm of sharded gradients does not depend on where the shards are cut."""

import math

import pytest

pytest.importorskip("torch")
pytest.importorskip("ml_dtypes")

import torch
from support.launch import run_group
from support.sum_order import regrouped

import pycoll
from pycoll.optim.sharding.norm import invariant_norm


def test_the_norm_is_right_and_the_same_for_all_cuts(tmp_path):
    def clipped(comm, bucket_bytes):
        torch.manual_seed(comm.rank)
        model = torch.nn.Sequential(torch.nn.Linear(96, 480), torch.nn.Linear(480, 96))
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        optimizer = pycoll.ShardedOptimizer(inner, model.named_parameters(), bucket_bytes=bucket_bytes, comm=comm)
        norms = []
        for order in (2, 2, 1, 3.5):
            model(torch.randn(12, 96)).square().mean().backward()
            norms.append(float(optimizer.clip_grad_norm_(0.01, order)))
            optimizer.step()
        optimizer.close()
        return norms

    def body(comm):
        torch.set_num_threads(1)
        torch.manual_seed(0)
        x = torch.randn(5000, dtype=torch.float64).mul(4).exp()
        for whole in (x, x.bfloat16(), 0 * x, *(x.where(x < 99, odd) for odd in (math.inf, math.nan))):
            for order in (2, 1, 3.5, 0, -1, math.inf, -math.inf):
                shards = [whole.tensor_split([cut])[comm.rank] for cut in (0, 1024)]
                first, second = (invariant_norm(comm, [("x", shard)], order) for shard in shards)
                wanted = float(torch.nn.utils.get_total_norm([whole.double()], order))
                assert first.hex() == second.hex()
                assert first == pytest.approx(wanted, rel=len(x) * 2**-52, nan_ok=True), order
        with regrouped(comm, tmp_path / "store", invariant=True) as fixed:
            assert clipped(fixed, 4096) == clipped(fixed, 25 << 20)

    run_group(2, body, timeout=120)

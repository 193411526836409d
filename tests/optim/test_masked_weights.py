"""Pruned weights, whose gradients a mask keeps at zero, stay zero under the optimizers that send changes of weights."""

import copy
from functools import partial

import pytest

torch = pytest.importorskip("torch")

import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402

SHAPE = (64, 128)
KINDS = {
    "sparseloco": partial(pycoll.SparseLoCo, sync_every=2),
    "streaming": partial(pycoll.DiLoCo, sync_every=2, delay=1),
    "continuing": partial(pycoll.LocalSGD, sync_every=2, on_failure="continue"),
    "error reset": partial(pycoll.DistributedOptimizer, error_reset=True),
}


def numbers(seed):
    return torch.randn(SHAPE, generator=torch.Generator().manual_seed(seed))


MASK = numbers(0) > 0


def make(comm, kind, codec, first):
    weights = torch.nn.Parameter(first.clone())
    return weights, KINDS[kind](torch.optim.AdamW([weights], 0.01), comm=comm, codec=codec)


def walk(rank, weights, optimizer, steps, mask=MASK):
    for step in steps:
        weights.grad = numbers(1000 * rank + step + 2) * mask
        optimizer.step()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "codec", [None, "tiles:0.06", "topk:0.1+int8", "randomk:0.1", "shared", "int4", "int2", "sign"]
)
@pytest.mark.extended
def test_they_stay_zero_and_the_others_train(kind, codec):
    def run(comm):
        weights, optimizer = make(comm, kind, codec, numbers(1) * MASK)
        walk(comm.rank, weights, optimizer, range(13))
        optimizer.synchronize()
        assert not weights[~MASK].any() and (weights != numbers(1))[MASK].float().mean() > 0.25
        assert not any(each.view(SHAPE)[~MASK].any() for each in optimizer.residuals())
        optimizer.close()
        return weights

    assert torch.equal(*loopback.run(2, run, timeout=60))


@pytest.mark.parametrize("kind", KINDS)
def test_a_zero_that_only_one_rank_trains_is_not_masked(kind):
    def run(comm):
        weights, optimizer = make(comm, kind, "sign", torch.zeros(SHAPE))
        walk(comm.rank, weights, optimizer, range(13), MASK * comm.rank)
        optimizer.synchronize()
        assert torch.equal(weights != 0, MASK)
        optimizer.close()
        return weights

    assert torch.equal(*loopback.run(2, run, timeout=60))


@pytest.mark.parametrize("mask", [MASK, torch.ones_like(MASK)], ids=["masked", "trained"])
def test_sparseloco_fills_a_zero_matrix_only_without_a_mask_also_when_resumed_in_flight(mask):
    def run(comm):
        weights, again = (torch.nn.Parameter(torch.zeros(SHAPE)) for _ in range(2))
        optimizer, resumed = (
            pycoll.SparseLoCo(torch.optim.SGD([each], 0.1), comm=comm, sync_every=2, delay=1)
            for each in (weights, again)
        )
        walk(comm.rank, weights, optimizer, range(2), mask)
        again.data.copy_(weights)
        resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        walk(comm.rank, weights, optimizer, [2], mask)
        walk(comm.rank, again, resumed, [2], mask)
        assert torch.equal(again, weights) and not weights[~mask].any()
        with optimizer.global_parameters():  # Two ranks have sent at most 12 % of the entries.
            assert (weights.count_nonzero() > weights.numel() / 2) == mask.all()
        optimizer.close(), resumed.close()

    loopback.run(2, run, timeout=60)


@pytest.mark.parametrize("kind", ["streaming", "error reset"])
def test_a_checkpoint_with_an_exchange_in_flight_resumes_bit_for_bit(kind):
    def run(comm):
        (weights, optimizer), (again, resumed) = (make(comm, kind, "int2", numbers(1) * MASK) for _ in range(2))
        walk(comm.rank, weights, optimizer, range(6))
        again.data.copy_(weights)
        resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        walk(comm.rank, weights, optimizer, range(6, 12))
        walk(comm.rank, again, resumed, range(6, 12))
        assert torch.equal(again, weights) and not again[~MASK].any()
        optimizer.close(), resumed.close()

    loopback.run(2, run, timeout=60)


@pytest.mark.parametrize(
    ("kind", "codec"), [("sparseloco", "tiles:0.06"), ("continuing", "sign"), ("error reset", "sign")]
)
def test_a_model_can_be_pruned_during_training(kind, codec):
    def run(comm):
        weights, optimizer = make(comm, kind, codec, numbers(1))
        walk(comm.rank, weights, optimizer, range(6), 1)
        weights.data.mul_(MASK)
        optimizer.state.clear()  # Momentum would move the pruned weights.
        if kind == "error reset":
            optimizer.broadcast_state()
        walk(comm.rank, weights, optimizer, range(6, 18))
        assert not weights[~MASK].any()
        optimizer.close()

    loopback.run(2, run, timeout=60)


def test_a_model_without_them_sends_its_mask_only_once():
    def run(comm):
        weights, optimizer = make(comm, "sparseloco", "sign", numbers(1))
        sent = [0]
        for _ in range(3):
            walk(comm.rank, weights, optimizer, range(2), 1)
            sent.append(optimizer.stats()["wire_bytes"])
        first, second, third = torch.tensor(sent).diff().tolist()
        assert second == third <= first - weights.numel() // 8
        optimizer.close()

    loopback.run(2, run, timeout=60)

"""DistributedOptimizer over ranks arrives where one process does, most often at the same bits; see test_optim.py."""

import numpy as np
import torch
from support.cases import RANK, SIZE, Cases, comm
from torch import nn
from torch.nn import functional
from workers.twins import Free, assert_equal, integers, pair, regression, same_on_every_rank, sgd, train

import pycoll

CASES = Cases()
case = CASES.add


@case
def every_optimizer():
    makers = [
        sgd,
        lambda p: torch.optim.Adam(p, lr=0.01),
        lambda p: torch.optim.AdamW(p, lr=0.01, foreach=True),
        lambda p: torch.optim.AdamW(p, lr=0.01, fused=True),
        lambda p: torch.optim.RMSprop(p, lr=0.01, momentum=0.9),
        lambda p: torch.optim.Adagrad(p, lr=0.01),
    ]
    for make in makers:
        for bucket_bytes in (1, 100, 25 << 20):
            mine, optimizer, reference, plain = pair(make, bucket_bytes=bucket_bytes)
            assert isinstance(optimizer, torch.optim.Optimizer)
            train(mine, optimizer, lambda step, m=mine: m.loss(step, RANK))
            train(reference, plain, lambda step, m=reference: m.joined(step))
            assert_equal(mine, reference)
            optimizer.close()


@case
def linear_exact():
    # Integers and powers of two: 8 steps need 4 more fraction bits each, under 53 in all, so every sum is exact.
    x, y = integers((4 * SIZE, 6), 3, -1, 2), integers((4 * SIZE, 3), 4)
    share = slice(4 * RANK, 4 * RANK + 4)
    make = lambda p: torch.optim.SGD(p, lr=2.0**-4)  # noqa: E731
    mine, optimizer, reference, plain = pair(make, lambda: regression(torch.float64))
    train(mine, optimizer, lambda _: SIZE * (mine(x[share]) - y[share]).square().sum() / 2, 8)
    train(reference, plain, lambda _: (reference(x) - y).square().sum() / 2, 8)
    assert_equal(mine, reference)


@case
def network_exact():
    # Two steps of a network with a hidden layer: under 53 bits as well.
    def build():
        model = nn.Sequential(nn.Linear(6, 5), nn.ReLU(), nn.Linear(5, 3)).double()
        with torch.no_grad():
            for i, p in enumerate(model.parameters()):
                p.copy_(integers(p.shape, 10 + i, -1, 2))
        return model

    x, y = integers((2 * SIZE, 6), 3, -1, 2), integers((2 * SIZE, 3), 4)
    share = slice(2 * RANK, 2 * RANK + 2)
    mine, optimizer, reference, plain = pair(lambda p: torch.optim.SGD(p, lr=2.0**-6), build, bucket_bytes=64)
    train(mine, optimizer, lambda _: SIZE * (mine(x[share]) - y[share]).square().sum() / 2, 2)
    train(reference, plain, lambda _: (reference(x) - y).square().sum() / 2, 2)
    assert_equal(mine, reference)


@case
def float32_within_bound():
    # One step on random float32. With u = 2^-24 and g(n) = n u / (1 - n u) (Higham, Accuracy and Stability, 3.1):
    #   residual r = W x + b - y      is off by at most g(D + 2) (|W| |x| + |b| + |y|) =: g(D + 2) A, and |r| <= A
    #   gradient (1/B) sum_i r_i x_i  is off by at most g(D + B + P + 8) sum_i A_i |x_i| / B: at most B + P additions,
    #   and the few roundings of the mean's division, its derivative and the scale
    #   W - lr gradient               adds two roundings
    # for any order of summation, on ranks as in one process.
    per_rank, features = 37, 29
    batch = per_rank * SIZE
    rng = np.random.default_rng(5)
    x = torch.from_numpy(rng.standard_normal((batch, features))).float()
    y = torch.from_numpy(rng.standard_normal((batch, 1))).float()
    w0 = torch.from_numpy(rng.standard_normal((1, features))).float()
    share = slice(per_rank * RANK, per_rank * (RANK + 1))

    def build():
        model = nn.Linear(features, 1)
        with torch.no_grad():
            model.weight.copy_(w0)
            model.bias.zero_()
        return model

    mine, optimizer, reference, plain = pair(lambda p: torch.optim.SGD(p, lr=0.5), build)
    train(mine, optimizer, lambda _: (mine(x[share]) - y[share]).square().mean() / 2, 1)
    train(reference, plain, lambda _: (reference(x) - y).square().mean() / 2, 1)

    xd, yd, wd = x.double(), y.double(), w0.double()
    exact = wd - 0.5 * ((xd @ wd.T - yd).T @ xd) / batch
    magnitude = ((xd.abs() @ wd.T.abs() + yd.abs()).T @ xd.abs()) / batch
    gamma = lambda n: n * 2.0**-24 / (1 - n * 2.0**-24)  # noqa: E731
    bound = gamma(features + batch + SIZE + 10) * (0.5 * magnitude + wd.abs())
    for who, model in (("ranks", mine), ("one process", reference)):
        excess = ((model.weight.double() - exact).abs() - bound).max().item()
        assert excess <= 0, f"{who}: {excess} over the bound"
    same_on_every_rank("parameters", *mine.parameters())


@case
def accumulation():
    mine, optimizer, reference, plain = pair(sgd, bucket_bytes=64)
    for step in range(3):
        for opt in (optimizer, plain):
            opt.zero_grad(set_to_none=step != 1)
        with optimizer.no_sync():
            mine.loss(3 * step, RANK).backward()
            with optimizer.no_sync():
                mine.loss(3 * step + 1, RANK).backward()
            assert optimizer._buckets.launched == 0
        if step < 2:
            mine.loss(3 * step + 2, RANK).backward()
        else:  # all passes inside: step() averages
            with optimizer.no_sync():
                mine.loss(3 * step + 2, RANK).backward()
        optimizer.step()
        for micro in range(3):
            reference.joined(3 * step + micro).backward()
        plain.step()
        assert_equal(mine, reference)


@case
def without_zero_grad():
    mine, optimizer, reference, plain = pair(sgd)
    for step in range(3):  # gradients pile up on the averages of the step before
        mine.loss(step, RANK).backward()
        optimizer.step()
        reference.joined(step).backward()
        plain.step()
    assert_equal(mine, reference)


@case
def unused_parameters():
    # Rank r uses parameters 0 and, only where r is even, 1; nobody uses 2, so weight decay must not touch it either.
    for set_to_none in (True, False):
        mine, optimizer, reference, plain = pair(sgd, bucket_bytes=64 if set_to_none else 1 << 20)
        used = lambda rank: (0, 1) if rank % 2 == 0 else (0,)  # noqa: E731
        for step in range(3):
            optimizer.zero_grad(set_to_none=set_to_none)
            mine.loss(step, RANK, used(RANK)).backward()
            mean = torch.tensor([float(RANK)])
            comm.allreduce(mean, op="avg")  # the user's own collective, while some ranks have started fewer buckets
            assert mean.item() == (SIZE - 1) / 2
            optimizer.step()
            plain.zero_grad(set_to_none=set_to_none)
            (sum(reference.loss(step, r, used(r)) for r in range(SIZE)) / SIZE).backward()
            plain.step()
        assert mine.p[2].grad is None
        assert_equal(mine, reference)


@case
def rank_without_data():
    mine, optimizer, reference, plain = pair(sgd)
    for step in range(3):
        optimizer.zero_grad()
        if RANK != SIZE - 1 or step != 1 or SIZE == 1:
            mine.loss(step, RANK).backward()
        optimizer.step()
        plain.zero_grad()
        ranks = range(SIZE - 1 if step == 1 and SIZE > 1 else SIZE)
        (sum(reference.loss(step, r) for r in ranks) / SIZE).backward()
        plain.step()
    assert_equal(mine, reference)


@case
def order_of_hooks_differs():
    # Ranks reach the parameters in different orders; with a bucket each, only an agreed order of starting fits.
    mine, optimizer, reference, plain = pair(sgd, lambda: Free([(11,)] * 6), bucket_bytes=1)
    order = np.random.default_rng(RANK).permutation(6)
    for step in range(5):
        optimizer.zero_grad()
        for i in order[:-1]:
            mine.loss(step, RANK, (i,)).backward()
        mine.loss(step, RANK, (order[-1],)).backward()
        optimizer.step()
    train(reference, plain, lambda step: reference.joined(step), 5)
    assert_equal(mine, reference)


@case
def communication_overlaps():
    model = nn.Sequential(*[nn.Linear(8, 8) for _ in range(6)])
    optimizer = pycoll.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), bucket_bytes=1)
    launched = []
    handle = model[0].weight.register_hook(lambda _: launched.append(optimizer._buckets.launched))
    model(torch.ones(2, 8)).sum().backward()
    handle.remove()
    assert launched == [0] if SIZE == 1 else launched[0] >= 8, launched
    assert optimizer._buckets.launched == len(optimizer._buckets)
    optimizer.step()


@case
def gradients_are_views():
    mine, optimizer, reference, plain = pair(sgd)
    train(mine, optimizer, lambda step: mine.loss(step, RANK), 1)
    if SIZE > 1:
        assert len({p.grad.untyped_storage().data_ptr() for p in mine.parameters()}) == 1
        where = [p.grad.data_ptr() for p in mine.parameters()]
        assert where == sorted(where, reverse=True), "reverse parameter order"
        assert all(w % 64 == where[0] % 64 for w in where)
    for clear in (
        lambda: optimizer.zero_grad(set_to_none=False),
        lambda: optimizer.zero_grad(set_to_none=True),
        lambda: mine.zero_grad(),
        lambda: optimizer.optimizer.zero_grad(),
    ):
        clear()
        mine.loss(1, RANK).backward()
        optimizer.step()
        if SIZE > 1:
            assert [p.grad.data_ptr() for p in mine.parameters()] == where
    train(reference, plain, lambda step: reference.joined(min(step, 1)), 5)
    assert_equal(mine, reference)


@case
def kinds_of_parameters():
    class Mixed(nn.Module):
        def __init__(self):
            super().__init__()
            self.conv = nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
            self.transposed = nn.Parameter(torch.zeros(3, 5).T)
            self.expanded_view = nn.Parameter(torch.zeros(4, 6)[:, ::2])
            self.scalar = nn.Parameter(torch.zeros(()))
            self.nothing = nn.Parameter(torch.zeros(0, 3))
            self.float16 = nn.Parameter(torch.zeros(5, dtype=torch.float16))
            self.bfloat16_ = nn.Parameter(torch.zeros(5, dtype=torch.bfloat16))
            self.float64 = nn.Parameter(torch.zeros(5, dtype=torch.float64))
            self.complex64 = nn.Parameter(torch.zeros(5, dtype=torch.complex64))
            self.embedding = nn.Embedding(6, 2, sparse=True)
            self.frozen = nn.Parameter(torch.full((3,), float(RANK)), requires_grad=False)
            with torch.no_grad():
                for p in (self.conv.weight, self.conv.bias, self.embedding.weight):
                    p.zero_()

        def loss(self, rank):
            total = functional.embedding(torch.tensor([1, 4]), self.embedding.weight, sparse=True).sum() * rank * SIZE
            for i, (name, p) in enumerate(self.named_parameters()):
                if p.requires_grad and not name.startswith("embedding"):
                    total = total + (p * integers(p.shape, (rank, i), dtype=p.dtype) * SIZE).real.sum()
            return total

    mine, optimizer, reference, plain = pair(lambda p: torch.optim.SGD(p, lr=0.25), Mixed, bucket_bytes=128)
    for _ in range(2):
        optimizer.zero_grad()
        mine.loss(RANK).backward()
        optimizer.step()
        plain.zero_grad()
        for rank in range(SIZE):
            (reference.loss(rank) / SIZE).backward()
        plain.step()
    with torch.no_grad():
        reference.frozen.zero_()  # rank 0's
    assert_equal(mine, reference)
    if SIZE > 1:
        assert mine.conv.weight.grad.stride() == mine.conv.weight.stride()
        assert mine.transposed.grad.stride() == mine.transposed.stride()


@case
def clipping():
    mine, optimizer, reference, plain = pair(sgd)
    for step in range(3):
        optimizer.zero_grad()
        mine.loss(step, RANK).backward()
        optimizer.synchronize()
        optimizer.synchronize()  # a second one does nothing
        norm = torch.nn.utils.clip_grad_norm_(mine.parameters(), 2.0)
        optimizer.step()
        plain.zero_grad()
        reference.joined(step).backward()
        assert norm == torch.nn.utils.clip_grad_norm_(reference.parameters(), 2.0)
        plain.step()
    assert_equal(mine, reference)


@case
def skipped_steps():
    mine, optimizer, reference, plain = pair(sgd, bucket_bytes=1)
    for step in range(6):
        optimizer.zero_grad()
        mine.loss(step, RANK, None if RANK else (0, 1)).backward()
        if step % 3 == 1:
            continue  # backward without step: the next zero_grad() finishes what is under way
        optimizer.synchronize()
        if step % 3 == 2:
            continue
        optimizer.step()
    for step in (0, 3):
        plain.zero_grad()
        (sum(reference.loss(step, r, None if r else (0, 1)) for r in range(SIZE)) / SIZE).backward()
        plain.step()
    assert_equal(mine, reference)


@case
def closures():
    x, y = integers((4 * SIZE, 6), 3, dtype=torch.float32), integers((4 * SIZE, 3), 4, dtype=torch.float32)
    share = slice(4 * RANK, 4 * RANK + 4)
    model = regression(torch.float32)
    make = lambda p: torch.optim.LBFGS(p, max_iter=8, line_search_fn="strong_wolfe")  # noqa: E731
    optimizer = pycoll.DistributedOptimizer(make(model.parameters()), model.named_parameters())

    def closure():
        optimizer.zero_grad()
        loss = (model(x[share]) - y[share]).square().mean()
        loss.backward()
        return loss

    losses = [float(optimizer.step(closure)) for _ in range(4)]
    assert losses[-1] < losses[0] / 2
    same_on_every_rank("losses and parameters", losses, *model.parameters())

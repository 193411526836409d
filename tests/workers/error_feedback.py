"""What DistributedOptimizer keeps of what a codec left out, also over checkpoints; see test_optim_codec.py."""

import io

import numpy as np
import torch
from support.cases import RANK, SIZE, Cases, comm
from torch import nn
from workers.compressed_model import (
    COMPRESSED,
    EXACT_TOPK,
    SHAPES,
    Given,
    assert_equal,
    build,
    everyones,
    normal,
    ranks_agree,
    residuals,
    run,
    totals,
)

import pycoll
from pycoll import Compression, Warmup
from pycoll.codec import Cast, Int8, RandomK, SharedScale, Sign, TopK

CASES = Cases()
case = CASES.add


@case
def residuals_are_of_parameters():
    """Not of buckets: others may follow after a checkpoint."""
    model, optimizer = build(EXACT_TOPK)
    run(model, optimizer, range(3))
    saved = optimizer.state_dict()
    assert set(residuals(optimizer)) == COMPRESSED
    for name, residual in residuals(optimizer).items():
        assert residual.shape == SHAPES[name] and residual.any()
    _, other = build(EXACT_TOPK, bucket_bytes=1)
    other.load_state_dict(saved)
    assert len(other.stats()["buckets"]) == 2 and len(optimizer.stats()["buckets"]) == 1
    for name, residual in residuals(other).items():
        assert torch.equal(residual, saved["pycoll"]["residuals"][name]), name


@case
def what_is_not_sent_is_kept():
    for codec in (EXACT_TOPK, Int8(), Sign(), RandomK(0.1), pycoll.PowerSGD(1)):
        model, optimizer = build(codec, lr=1)
        run(model, optimizer, range(4))
        kept = totals(everyones(optimizer.state_dict()))
        for name in COMPRESSED:
            gone_in = sum(normal(step, rank)[name].double() for step in range(4) for rank in range(SIZE))
            lost = (-getattr(model, name).detach().double() * SIZE + kept[name] - gone_in).abs().max()
            # 4 steps of at most 2P + 4 roundings of numbers below 8P each; PowerSGD's products have 64 terms
            bound = 4 * (2 * SIZE + 4) * 8 * SIZE * 2**-24 * (64 if isinstance(codec, pycoll.PowerSGD) else 1)
            assert lost <= bound, f"{codec}: {name}: {lost}, at most {bound}"


@case
def resumes_to_the_bit():
    hows = [
        *(Compression(codec) for codec in (EXACT_TOPK, Int8(), Cast(), Sign(), RandomK(0.1), SharedScale())),
        Compression(Int8(rounding="stochastic")),
        Compression(EXACT_TOPK, residual="bf16"),
        Compression(EXACT_TOPK, momentum=0.5),
        Compression(TopK(Warmup(0.01, 2), exact=True), clip_norm=1.0),
    ]
    for how in hows:
        model, optimizer = build(how)
        run(model, optimizer, range(3))
        file = io.BytesIO()
        torch.save((model.state_dict(), optimizer.state_dict()), file)
        run(model, optimizer, range(3, 6))
        weights, state = torch.load(io.BytesIO(file.getvalue()))
        again, resumed = build(how)
        again.load_state_dict(weights)
        resumed.load_state_dict(state)
        run(again, resumed, range(3, 6))
        assert_equal(again, model, how)
        ranks_agree(again, how)


@case
def resumes_what_waits_for_no_gradient():
    """A parameter that has a residual and no gradient any more."""
    model, optimizer = build(EXACT_TOPK)
    run(model, optimizer, range(2))
    weights, state = {n: p.clone() for n, p in model.state_dict().items()}, optimizer.state_dict()
    again, resumed = build(EXACT_TOPK)
    again.load_state_dict(weights)
    resumed.load_state_dict(state)
    for m, o in ((model, optimizer), (again, resumed)):
        for step in range(2, 5):
            o.zero_grad()
            m.loss(step, RANK, only={"second"}).backward()
            o.step()
    assert_equal(again, model)


@case
def a_checkpoint_on_rank_0_only():
    how = Compression(RandomK(0.1), momentum=0.5)
    model, optimizer = build(how)
    run(model, optimizer, range(3))
    again, resumed = build(how)
    if RANK == 0:
        again.load_state_dict(model.state_dict())
        resumed.load_state_dict(optimizer.state_dict())
    resumed.broadcast_state()
    run(again, resumed, range(3, 6))
    ranks_agree(again)
    dense = torch.optim.SGD(Given().parameters(), lr=0.1)
    dense.load_state_dict(optimizer.state_dict())  # loads without pycoll too
    resumed.load_state_dict(dense.state_dict())  # and without residuals
    assert not any(r.any() for r in residuals(resumed).values())


@case
def the_number_of_ranks_changes():
    if SIZE != 3:
        return
    fewer = comm.split(0 if RANK < 2 else None)
    model, optimizer = build(EXACT_TOPK)
    run(model, optimizer, range(3))
    states = everyones(optimizer.state_dict())
    before = totals(states)
    if fewer:
        model, optimizer = build(EXACT_TOPK, on=fewer)
        optimizer.load_state_dict(states)
        run_on = residuals(optimizer)
        for name, residual in run_on.items():
            mine = [state["pycoll"]["residuals"][name] for state in states if state["pycoll"]["rank"] % 2 == RANK]
            assert torch.equal(residual, sum(each * (2 / 3) for each in mine)), name
        run(model, optimizer, range(3))
    states = everyones(optimizer.state_dict() if fewer else None)[:2]
    after = totals(states)
    model, optimizer = build(EXACT_TOPK)
    optimizer.load_state_dict(states)
    grown = totals(everyones(optimizer.state_dict()))
    for name in COMPRESSED:
        # Each residual is scaled by 3 / 2, which rounds once. They may nearly cancel, so their own sizes count.
        sizes = sum(state["pycoll"]["residuals"][name].double().abs() for state in states)
        assert ((grown[name] / 3 - after[name] / 2).abs() <= 2**-24 * sizes / 2).all(), f"2 to 3 ranks: {name}"
        assert before[name].any()
        assert RANK < 2 or not residuals(optimizer)[name].any()
    run(model, optimizer, range(3))
    ranks_agree(model)


@case
def no_number_is_swallowed():
    def poisoned(step, rank):
        gradients = normal(step, rank)
        if rank == SIZE - 1:
            gradients["first"][3, 5] = float("nan")
        return gradients

    for codec in (EXACT_TOPK, Int8(), RandomK(0.1), pycoll.PowerSGD(2)):
        model, optimizer = build(Compression(codec, momentum=0.5))
        run(model, optimizer, [0])
        optimizer.zero_grad()
        model.loss(1, RANK, of=poisoned).backward()
        optimizer.synchronize()
        assert any(p.grad.isnan().any() for p in model.parameters()), f"{codec}: rank {RANK} saw no NaN"
        state = optimizer.state_dict()["pycoll"]
        for kept in (*state["residuals"].values(), *state["velocities"].values()):
            assert torch.isfinite(kept).all(), f"{codec}: it would be sent again and again"
        run(model, optimizer, [2])  # as if the bad step had been skipped
        assert all(torch.isfinite(p).all() for p in model.parameters()), codec


class Valley(nn.Module):
    """Half the squared distance from a target, and on each of two ranks a slope that the other one cancels.

    On the slope are as many elements as are sent, and it is steep: without feedback nothing else is ever sent.
    """

    def __init__(self):
        super().__init__()
        self.x = nn.Parameter(torch.zeros(64, 64))
        random = np.random.default_rng(1)
        self.target = torch.from_numpy(random.standard_normal((64, 64)).astype(np.float32))
        slope = torch.zeros(4096)
        slope[torch.from_numpy(random.choice(4096, 41, replace=False))] = 20
        self.slope = slope.view(64, 64) * (-1) ** RANK

    def forward(self):
        return 0.5 * (self.x - self.target).square().sum() + (self.x * self.slope).sum()


@case
def error_feedback_makes_up_for_what_is_lost():
    """The control: the test fails without it."""
    if SIZE != 2:
        return

    def distance(codec, steps=500):
        model = Valley()
        model, optimizer = build(codec, model=model, lr=0.005)
        for _ in range(steps):
            optimizer.zero_grad()
            model().backward()
            optimizer.step()
        ranks_agree(model)
        optimizer.close()
        return float((model.x - model.target).square().mean())

    dense = distance(None)
    for codec in (TopK(0.01), Sign()):
        kept, dropped = distance(codec), distance(Compression(codec, feedback=False))
        if RANK == 0:
            print(f"{codec}: mean squared distance {kept:.2e}, without feedback {dropped:.2e}, dense {dense:.2e}")
        assert kept <= 3 * dense, f"{codec}: {kept}, dense {dense}"
        assert dropped >= 8 * kept, f"{codec}: {dropped} without feedback, {kept} with it"

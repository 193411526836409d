"""The very same training loop, with accumulation, a GradScaler and clipping, over every optimizer."""

import contextlib
import math
import weakref
from functools import partial

import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # A process's first optimizer imports it, for seconds: here once for all ranks.
from torch.nn.utils import clip_grad_norm_, clip_grad_value_  # noqa: E402  By name, before any optimizer exists.

import pycoll  # noqa: E402
from pycoll.gossip import GossipOptimizer  # noqa: E402
from pycoll.optim.buckets.dense import InPlaceBucket  # noqa: E402

RANKS, STEPS, PASSES, NORM = 2, 4, 2, 0.05
OF_MEANS = {
    "Distributed": pycoll.DistributedOptimizer,
    "Distributed with a codec": partial(
        pycoll.DistributedOptimizer, codec=pycoll.Compression(pycoll.Identity(), dense_below=0, intra_node=True)
    ),
    "Sharded": partial(pycoll.ShardedOptimizer, bucket_bytes=64),
    "PS": pycoll.PSOptimizer,
}
# With plain SGD each of these makes the mean of the ranks' own steps.
OF_OWN = {
    "LocalSGD": partial(pycoll.LocalSGD, sync_every=1),
    "DiLoCo": partial(pycoll.DiLoCo, sync_every=1, outer_optimizer=partial(torch.optim.SGD, lr=1.0)),
    "Gossip": GossipOptimizer,
}
CLIPS = {
    "method": lambda model, optimizer: optimizer.clip_grad_norm_(NORM),
    "method, largest element": lambda model, optimizer: optimizer.clip_grad_norm_(NORM, norm_type=math.inf),
    "torch": lambda model, optimizer: clip_grad_norm_(model.parameters(), NORM),
    "torch, by value": lambda model, optimizer: clip_grad_value_(model.parameters(), NORM),
}


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2))


def loss(model, step, micro, rank):
    x = torch.randn(4, 4, generator=torch.Generator().manual_seed(100 * step + 10 * micro + rank))
    return (model(x) - 3 * x[:, :2]).square().mean() / PASSES


def loop(model, optimizer, scaler, clip, rank, passes=PASSES):
    norms = []
    for step in range(STEPS):
        optimizer.zero_grad(set_to_none=step % 2 == 0)
        for micro in range(passes):
            with optimizer.no_sync() if micro < passes - 1 else contextlib.nullcontext():
                scaler.scale(loss(model, step, micro, rank)).backward()
        scaler.unscale_(optimizer)
        norms.append(clip(model, optimizer))
        scaler.step(optimizer)
        scaler.update()
    return norms


class Alone:
    def __init__(self, model):
        self.clip_grad_norm_ = lambda *args, **kwargs: clip_grad_norm_(model.parameters(), *args, **kwargs)


def in_one_process(groups, clip, idle=()):
    """Each group of ranks clips its mean gradient. Returns the parameters, and each group's norms."""
    model, norms = network(), [[] for _ in groups]
    for step in range(STEPS):
        clipped = []
        for ranks, own in zip(groups, norms, strict=True):
            model.zero_grad()
            busy = [rank for rank in ranks if rank not in idle]
            (sum(loss(model, step, micro, rank) for rank in busy for micro in range(PASSES)) / len(ranks)).backward()
            own.append(clip(model, Alone(model)))
            clipped.append([parameter.grad for parameter in model.parameters()])
        for parameter, *gradients in zip(model.parameters(), *clipped, strict=True):
            parameter.detach().sub_(sum(gradients) / len(groups))
    return list(model.parameters()), norms


def check(comm, wrap, clip, scaled=False, of_means=True, idle=()):
    model = network()
    optimizer = wrap(torch.optim.SGD(model.parameters(), lr=1.0), model.named_parameters(), comm)
    scaler = torch.amp.GradScaler("cpu", init_scale=256.0, growth_interval=2, enabled=scaled)
    norms = loop(model, optimizer, scaler, clip, comm.rank, 0 if comm.rank in idle else PASSES)
    optimizer.close()
    groups = [range(RANKS)] if of_means else [[rank] for rank in range(RANKS)]
    parameters, wanted = in_one_process(groups, clip, idle)
    torch.testing.assert_close(list(model.parameters()), parameters)
    torch.testing.assert_close(norms, wanted[comm.rank % len(groups)])
    assert all(norm is None or norm > NORM for norm in norms), "nothing was clipped"


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [*OF_MEANS, *OF_OWN])
def test_the_same_loop_trains_with_every_optimizer(kind):
    def body(comm):
        for clip in CLIPS.values():
            for scaled in (False, True):
                check(comm, (OF_MEANS | OF_OWN)[kind], clip, scaled, kind in OF_MEANS)

    run_group(RANKS, body)


def test_a_rank_without_a_backward_pass_clips_as_the_others_do():
    def body(comm):
        for wrap in OF_MEANS.values():
            for clip in CLIPS.values():
                check(comm, wrap, clip, idle=[1])

    run_group(RANKS, body)


def test_sharded_gradients_are_clipped_by_the_method_alone():
    def body(comm):
        wrap = partial(pycoll.ShardedOptimizer, shard_gradients=True)
        check(comm, wrap, CLIPS["method"])
        with pytest.raises(pycoll.InvalidArgument, match=r"to clip, call .*clip_grad_norm_\(\)"):
            check(comm, wrap, CLIPS["torch"])

    run_group(RANKS, body)


def in_no_sync(model, optimizer, losses, clip):
    optimizer.zero_grad()
    with optimizer.no_sync():
        sum(losses).backward()
        return clip()


def after_no_sync(model, optimizer, losses, clip):
    model.zero_grad()
    with optimizer.no_sync():
        sum(losses).backward()
    return clip()


def assigned(model, optimizer, losses, clip):
    for parameter, gradient in zip(
        model.parameters(), torch.autograd.grad(sum(losses), model.parameters()), strict=True
    ):
        parameter.grad = gradient
    return clip()


def copied(model, optimizer, losses, clip):
    for parameter, gradient in zip(
        model.parameters(), torch.autograd.grad(sum(losses), model.parameters()), strict=True
    ):
        parameter.grad = gradient if parameter.grad is None else parameter.grad.copy_(gradient)
    return clip()


@pytest.mark.parametrize("kind", OF_MEANS)
def test_torch_clips_the_mean_of_gradients_that_no_hook_has_sent(kind):
    def body(comm):
        for form in (in_no_sync, after_no_sync, assigned, copied):
            for clip in (CLIPS["torch"], CLIPS["torch, by value"]):
                model, norms = network(), []
                optimizer = OF_MEANS[kind](torch.optim.SGD(model.parameters(), 1.0), model.named_parameters(), comm)
                for step in range(STEPS):
                    losses = [loss(model, step, micro, comm.rank) for micro in range(PASSES)]
                    norms.append(form(model, optimizer, losses, partial(clip, model, optimizer)))
                    optimizer.step()
                optimizer.close()
                parameters, (wanted,) = in_one_process([range(RANKS)], clip)
                torch.testing.assert_close((list(model.parameters()), norms), (parameters, wanted))

    run_group(RANKS, body)


@pytest.mark.parametrize("kind", ["Distributed", "PS"])
def test_one_rank_alone_may_ask_for_norms_after_the_step(kind):
    def body(comm):
        model = network()
        optimizer = OF_MEANS[kind](torch.optim.SGD(model.parameters(), 1.0), model.named_parameters(), comm)
        for step in range(STEPS):
            optimizer.zero_grad()
            sum(loss(model, step, micro, comm.rank) for micro in range(PASSES)).backward()
            clip_grad_norm_(model.parameters(), NORM)
            optimizer.step()
            for layer in model[::2] if comm.rank == 0 else ():
                assert 0 < clip_grad_norm_(layer.parameters(), math.inf) <= NORM
        optimizer.close()
        torch.testing.assert_close(list(model.parameters()), in_one_process([range(RANKS)], CLIPS["torch"])[0])

    run_group(RANKS, body)


@pytest.mark.skipif(not hasattr(torch.nn.utils, "clip_grads_with_norm_"), reason="this torch lacks the function")
def test_a_norm_of_the_script_s_own_needs_averaged_gradients():
    def by_own_norm(model, _):
        norm = torch.nn.utils.get_total_norm([p.grad for p in model.parameters() if p.grad is not None])
        torch.nn.utils.clip_grads_with_norm_(model.parameters(), NORM, norm)
        return norm

    def synchronized(model, optimizer):
        getattr(optimizer, "synchronize", list)()
        return by_own_norm(model, optimizer)

    def body(comm):
        for kind in ("Distributed", "Sharded"):
            check(comm, OF_MEANS[kind], synchronized)
        for wrap in OF_MEANS.values():
            model = network()
            optimizer = wrap(torch.optim.SGD(model.parameters(), 1.0), model.named_parameters(), comm)
            with pytest.raises(pycoll.InvalidArgument, match=r"clip with optimizer\.clip_grad_norm_"):
                after_no_sync(model, optimizer, [loss(model, 0, 0, comm.rank)], partial(by_own_norm, model, None))
            optimizer.close()

    run_group(RANKS, body)


def test_a_server_s_workers_clip_in_a_hook_of_the_step_or_are_refused():
    def body(comm):
        model = network()
        inner = torch.optim.SGD(model.parameters(), 1.0)
        inner.register_step_pre_hook(lambda *_: CLIPS["torch, by value"](model, None))
        with pycoll.PSOptimizer(inner, model.named_parameters(), comm) as optimizer:
            loop(model, optimizer, torch.amp.GradScaler("cpu", enabled=False), lambda *_: None, comm.rank)
        torch.testing.assert_close(
            list(model.parameters()), in_one_process([range(RANKS)], CLIPS["torch, by value"])[0]
        )
        with pycoll.PSOptimizer(inner, model.named_parameters(), comm, on_failure="continue") as optimizer:
            optimizer.zero_grad()
            with pytest.raises(pycoll.InvalidArgument, match="cannot clip their mean gradient"):
                optimizer.clip_grad_norm_(NORM)

    run_group(RANKS, body)


@pytest.mark.parametrize("clips", [False, True])
def test_a_server_s_workers_skip_a_step_together(clips):
    def body(comm):
        model, scaler = network(), torch.amp.GradScaler("cpu", init_scale=256.0)
        with pycoll.PSOptimizer(torch.optim.SGD(model.parameters(), 1.0), model.named_parameters(), comm) as optimizer:
            scaler.scale(loss(model, 0, 0, comm.rank) * (1, math.inf)[comm.rank]).backward()
            if clips:
                scaler.unscale_(optimizer)
                optimizer.clip_grad_norm_(NORM)
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == 128
        torch.testing.assert_close(model.state_dict(), network().state_dict())

    run_group(RANKS, body)


def test_large_gradients_are_averaged_where_they_are(monkeypatch):
    monkeypatch.setattr(InPlaceBucket, "LEAST_BYTES", 64)  # The weights are that large, the biases are not.
    wrap = partial(pycoll.DistributedOptimizer, bucket_bytes=32)

    def body(comm):
        check(comm, wrap, CLIPS["method"], scaled=True)
        check(comm, wrap, CLIPS["torch"], idle=[1])
        model = network()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=1.0), model.named_parameters(), comm)
        model[2](torch.ones(8)).sum().backward()
        optimizer.step()
        assert model[0].weight.grad is None, "no rank had a gradient"
        gradient = weakref.ref(model[2].weight.grad)
        optimizer.zero_grad()
        assert gradient() is None, "its memory is kept"
        model[0](torch.ones(4)).sum().backward()
        model[0].weight.grad.mul_(2)
        with pytest.raises(pycoll.Error, match="gradients were changed"):
            optimizer.step()

    run_group(RANKS, body)

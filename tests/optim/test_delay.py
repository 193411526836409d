"""DistributedOptimizer(delay=1). The drawn scripts of optimizer_differential compare it with a reference too."""

import math
import threading

import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
from support.delayed_training import delayed, is_common, loss_of, network, numbers, train, weights  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.utils import clip_grad_norm_  # noqa: E402

import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402
from pycoll.optim.delay.background import BackgroundAveraging  # noqa: E402


@pytest.mark.parametrize("codec", [None, "elias:2", "lowrank:0.25"])
def test_a_step_returns_before_the_other_ranks_have_sent_anything(monkeypatch, codec):
    may_send, plain = threading.Event(), BackgroundAveraging._run
    monkeypatch.setattr(BackgroundAveraging, "_run", lambda background: (may_send.wait(60), plain(background)))

    def run(comm):
        net = network(64)
        optimizer = delayed(comm, net, codec=codec)
        may_send.set()
        train(comm, net, optimizer, range(3), clips=True)
        optimizer.synchronize()
        comm.barrier()
        may_send.clear()
        comm.barrier()
        train(comm, net, optimizer, [3], clips=True)
        loss_of(net, 0).backward()
        assert not optimizer._strategy._background._future.done() and is_common(comm, before := weights(net))
        may_send.set()
        optimizer.close()
        assert is_common(comm, weights(net)) and not before.equal(weights(net))

    loopback.run(2, run)


@pytest.mark.parametrize("codec", [None, "lowrank:0.25"])
@pytest.mark.parametrize("clips", [False, True])
def test_one_ranks_overflow_lowers_the_scale_of_all_and_reaches_no_weight(codec, clips):
    def run(comm):
        net, scaler, scales = network(64), torch.amp.GradScaler("cpu", init_scale=1024), []
        optimizer = delayed(comm, net, codec=codec)
        for step in range(8):
            optimizer.zero_grad()
            scaler.scale(loss_of(net, step) * (math.inf if (comm.rank, step) == (1, 3) else 1)).backward()
            if clips:
                scaler.unscale_(optimizer)
                optimizer.clip_grad_norm_(0.1)
            scaler.step(optimizer)
            scaler.update()
            scales.append(scaler.get_scale())
        optimizer.close()
        assert scales == [1024] * 4 + [512] * 4 and is_common(comm, weights(net)) and weights(net).isfinite().all()
        assert optimizer.state[net[0].weight]["step"] == 6

    loopback.run(2, run)


def test_a_script_that_skips_by_the_norm_skips_alike_and_goes_on():
    def run(comm):
        net, skipped = network(), []
        optimizer = delayed(comm, net)
        for step in range(8):
            optimizer.zero_grad()
            (loss_of(net, step) * (math.nan if (comm.rank, step) == (1, 3) else 1)).backward()
            if clip_grad_norm_(net.parameters(), 0.1).isfinite():
                optimizer.step()
            else:
                skipped.append(step)
        optimizer.close()
        assert skipped == [4] and is_common(comm, weights(net)) and weights(net).isfinite().all()

    loopback.run(2, run)


def test_a_target_network_follows_a_critic_that_the_actors_loss_calls():
    def run(comm):
        actor, critic, target = network(), network(), network()
        for_actor, for_critic = delayed(comm, actor), delayed(comm, critic)
        for step in range(6):
            train(comm, critic, for_critic, [step])
            for_actor.zero_grad()
            critic(actor(numbers(step + 10 * comm.rank, 16, 8))).mean().backward()
            for_actor.step()
            for slow, fast in zip(target.parameters(), critic.parameters(), strict=True):
                slow.data.lerp_(fast.data, 0.1)
            assert is_common(comm, weights(target))
        assert not weights(target).equal(weights(network()))
        for_actor.close(), for_critic.close()

    loopback.run(2, run)


@pytest.mark.slow
def test_a_compiled_model_takes_trial_steps():
    def body(comm):
        ends = []
        for compiles in False, True:
            net = network()
            optimizer, called = delayed(comm, net), torch.compile(net, backend="aot_eager") if compiles else net
            for step in range(5):
                optimizer.zero_grad()
                called(numbers(10 * step + comm.rank, 16, 8)).square().mean().backward()
                optimizer.step()
            optimizer.close()
            ends.append(weights(net))
        torch.testing.assert_close(*ends)

    run_group(2, body)


def test_a_script_without_modules_is_not_delayed_and_is_told_so(caplog):
    def run(comm, delay):
        weight = nn.Parameter(torch.ones(4))
        optimizer = pycoll.DistributedOptimizer(torch.optim.Adam([weight], 0.1), None, comm, delay=delay)
        for step in range(4):
            optimizer.zero_grad()
            (weight * numbers(step + 10 * comm.rank, 4)).square().sum().backward()
            optimizer.step()
        return weight.tolist()

    assert loopback.run(2, lambda comm: run(comm, 1)) == loopback.run(2, lambda comm: run(comm, 0))
    assert caplog.text.count("has seen no forward pass") == 2


@pytest.mark.filterwarnings("ignore:.*sparse gradients")
def test_sparse_and_large_gradients_stay_the_scripts_own(monkeypatch):
    monkeypatch.setattr("pycoll.optim.buckets.dense.InPlaceBucket.LEAST_BYTES", 256)

    def run(comm):
        net = nn.Sequential(nn.Embedding(4, 8, sparse=True), network())
        optimizer = delayed(comm, net, bucket_bytes=256)
        for _ in range(3):
            optimizer.zero_grad()
            net(torch.tensor([comm.rank])).square().sum().backward()
            optimizer.step()
            optimizer.synchronize()
            assert not any(is_common(comm, each.grad) for each in net.parameters())
        assert is_common(comm, weights(net))
        optimizer.close()

    loopback.run(2, run)


def test_after_close_the_wrapped_optimizer_trains_alone():
    def run(comm):
        net = network()
        optimizer = delayed(comm, net)
        train(comm, net, optimizer, range(4))
        optimizer.close()
        optimizer.state_dict()
        before = weights(net)
        loss_of(net, 0)
        assert weights(net).equal(before) and not any(each._forward_pre_hooks for each in net.modules())

    loopback.run(2, run)


def test_a_lost_rank_is_reported_by_the_next_step():
    def run(comm):
        net = network()
        optimizer = delayed(comm, net)
        train(comm, net, optimizer, range(3))
        if comm.rank == 0:
            with pytest.raises(pycoll.PeerFailed):
                train(comm, net, optimizer, range(3, 6))
        optimizer.close()

    loopback.run(2, run)

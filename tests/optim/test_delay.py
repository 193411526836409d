"""DistributedOptimizer(delay=1). The drawn scripts of optimizer_differential compare it with a reference too."""

import copy
import gc
import io
import math
import threading
from contextlib import nullcontext
from pathlib import Path

import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402
from torch.nn.utils import clip_grad_norm_  # noqa: E402

import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402
from pycoll.optim.delay.background import BackgroundAveraging  # noqa: E402

SAMPLE = Path(__file__).parents[1] / "released" / "delay-1" / "checkpoint.pt"


def numbers(seed, *shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def network(width=8):
    net = nn.Sequential(nn.Linear(width, width), nn.Tanh(), nn.Linear(width, width))
    for i, parameter in enumerate(net.parameters()):
        parameter.data.copy_(numbers(i, *parameter.shape) / math.sqrt(width))
    return net


def delayed(comm, net, kind=torch.optim.AdamW, **options):
    return pycoll.DistributedOptimizer(kind(net.parameters(), 0.02), net.named_parameters(), comm, delay=1, **options)


def loss_of(net, seed):
    x = numbers(100 + seed, 16, net[0].in_features)
    return (net(x) - x.sin()).square().mean()


def train(comm, net, optimizer, steps, *, clips=False):
    norms = []
    for step in steps:
        optimizer.zero_grad()
        loss_of(net, 10 * step + comm.rank).backward()
        norms += [float(clip_grad_norm_(net.parameters(), 0.1))] if clips else []
        optimizer.step()
    return norms


def weights(net):
    return nn.utils.parameters_to_vector(net.parameters()).detach()


def is_common(comm, tensor):
    return all(each.equal(tensor) for each in comm.allgather_object(tensor))


# With the same data on all ranks, the trial step is the real one. Training must then be that of a single process.


def plain_loop(net, optimizers):
    (optimizer,) = optimizers
    for step in range(8):
        optimizer.zero_grad()
        loss_of(net, step).backward()
        optimizer.step()


def scheduled_loop(net, optimizers):
    (optimizer,) = optimizers
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=9)
    for step in range(8):
        loss = loss_of(net, step)
        net.zero_grad(set_to_none=False)
        loss.backward()
        clip_grad_norm_(net.parameters(), 0.02 * (step + 1))
        optimizer.step()
        scheduler.step()


def accumulating_loop(net, optimizers):
    (optimizer,) = optimizers
    for step in range(8):
        with getattr(optimizer, "no_sync", nullcontext)():
            loss_of(net, step).backward()
        first, second = loss_of(net, 20 + step), loss_of(net, 40 + step)
        first.backward()
        second.backward()
        nn.utils.clip_grad_value_(net.parameters(), 0.05)
        optimizer.step()
        optimizer.zero_grad()


def scaled_loop(net, optimizers):
    (optimizer,), scaler = optimizers, torch.amp.GradScaler("cpu", growth_interval=2)
    for step in range(8):
        optimizer.zero_grad()
        scaler.scale(loss_of(net, step)).backward()
        scaler.unscale_(optimizer)
        clip_grad_norm_(net.parameters(), 0.1)
        scaler.step(optimizer)
        scaler.update()


def closure_loop(net, optimizers):
    (optimizer,) = optimizers
    for step in range(8):
        optimizer.step(lambda step=step: (optimizer.zero_grad(), loss_of(net, step).backward()))


def loop_with_a_penalty(net, optimizers):
    (optimizer,) = optimizers
    for step in range(8):
        optimizer.zero_grad()
        x = numbers(step, 16, 8).requires_grad_()
        (slope,) = torch.autograd.grad(net(x).square().sum(), x, create_graph=True)
        slope.square().mean().backward()
        optimizer.step()


def loop_with_edited_gradients(net, optimizers):
    (optimizer,) = optimizers
    for step in range(8):
        optimizer.zero_grad()
        loss_of(net, step).backward()
        clip_grad_norm_(net.parameters(), 0.1)
        if step % 3 == 0:
            getattr(optimizer, "synchronize", lambda: None)()
            net[0].weight.grad.sign_()
        optimizer.step()


def loop_with_skipped_steps(net, optimizers):
    (optimizer,) = optimizers
    for step in range(9):
        optimizer.zero_grad()
        loss_of(net, step).backward()
        if step != 3:
            clip_grad_norm_(net.parameters(), 0.1)
        if step not in (3, 5):
            optimizer.step()


def loop_that_clamps_in_a_hook(net, optimizers):
    def clamp(*_):
        net[0].weight.data.clamp_(min=0)

    optimizers[0].register_step_post_hook(clamp)
    plain_loop(net, optimizers)


def loop_that_edits_after_synchronizing(net, optimizers):
    (optimizer,) = optimizers
    for step in range(8):
        optimizer.zero_grad()
        loss_of(net, step).backward()
        optimizer.step()
        if step == 3:
            getattr(optimizer, "synchronize", lambda: None)()
            net[0].weight.data.mul_(0.5)
        if step == 5:
            net.load_state_dict(network().state_dict())


def loop_of_two_optimizers(net, optimizers):
    for step in range(8):
        net.zero_grad()
        loss_of(net, step).backward()
        clip_grad_norm_(net.parameters(), 0.1)
        for optimizer in optimizers:
            optimizer.step()


def optimizers_for(loop, net):
    if loop is loop_of_two_optimizers:
        return [torch.optim.Muon([net[0].weight, net[2].weight]), torch.optim.Adam([net[0].bias, net[2].bias], 0.02)]
    return [torch.optim.AdamW(net.parameters(), torch.tensor(0.02) if loop is scheduled_loop else 0.02)]


LOOPS = [each for name, each in list(globals().items()) if name.startswith("loop_") or name.endswith("_loop")]


@pytest.mark.parametrize("loop", LOOPS)
def test_equal_data_gives_the_weights_of_a_single_process(loop):
    def run(comm):
        net = network()
        optimizers = [pycoll.DistributedOptimizer(each, None, comm, delay=1) for each in optimizers_for(loop, net)]
        loop(net, optimizers)
        for optimizer in optimizers:
            optimizer.close()
        return weights(net)

    alone = network()
    loop(alone, optimizers_for(loop, alone))
    assert all(each.equal(weights(alone)) for each in loopback.run(2, run))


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


def drop(holder):
    holder.clear()
    gc.collect()


ENDS = {
    "close": lambda net, holder: holder[0].close(),
    "synchronize": lambda net, holder: holder[0].synchronize(),
    "the optimizer's state": lambda net, holder: holder[0].state_dict(),
    "the wrapped optimizer's state": lambda net, holder: holder[0].optimizer.state_dict(),
    "a load of the wrapped optimizer": lambda net, holder: holder[0].optimizer.load_state_dict(
        torch.optim.AdamW(net.parameters()).state_dict()
    ),
    "the model's state": lambda net, holder: net.state_dict(),
    "eval": lambda net, holder: loss_of(net.eval(), 0),
    "no_grad": lambda net, holder: torch.no_grad()(loss_of)(net, 0),
    "inference mode": lambda net, holder: torch.inference_mode()(loss_of)(net, 0),
    "the last reference": lambda net, holder: drop(holder),
}


@pytest.mark.parametrize("end", ENDS)
def test_one_rank_alone_gets_the_last_update(end):
    def run(comm):
        net = network(64)
        holder = [delayed(comm, net, codec="lowrank:0.25")]
        train(comm, net, holder[0], range(4), clips=True)
        assert is_common(comm, before := weights(net))
        if comm.rank == 0:
            ENDS[end](net, holder)
        comm.barrier()
        if comm.rank:
            holder[0].close()
        assert is_common(comm, weights(net)) and not before.equal(weights(net))

    loopback.run(3, run)


def test_reading_the_model_does_not_change_the_course_of_training():
    def run(comm, reads):
        net, norms = network(64), []
        optimizer = delayed(comm, net, codec="elias:2")
        for step in range(8):
            norms += train(comm, net, optimizer, [step], clips=True)
            if reads and comm.rank == step % 2:
                torch.save([copy.deepcopy(net), net, net.state_dict(), optimizer.state_dict()], io.BytesIO())
            if reads and step == 4:  # It evaluates a moving average.
                kept = weights(net)
                nn.utils.vector_to_parameters(kept / 2, net.parameters())
                torch.no_grad()(loss_of)(net, 0)
                nn.utils.vector_to_parameters(kept, net.parameters())
        optimizer.close()
        return weights(net).tolist(), norms

    first, *others = (each for reads in (False, True) for each in loopback.run(2, lambda comm, r=reads: run(comm, r)))
    assert all(each == first for each in others)


def checkpoint_and_end(codec, saved=None):
    """Both ranks' checkpoints after four steps, and the weights and norms of four more."""

    def run(comm):
        net = network(64)
        optimizer = delayed(comm, net, codec=codec)
        if saved:
            optimizer.load_state_dict(saved[comm.rank]["optimizer"])
            net.load_state_dict(saved[comm.rank]["model"])
        else:
            train(comm, net, optimizer, range(4), clips=True)
        checkpoint = {"model": copy.deepcopy(net.state_dict()), "optimizer": optimizer.state_dict()}
        torch.save(checkpoint, file := io.BytesIO())
        norms = train(comm, net, optimizer, range(4, 8), clips=True)
        optimizer.close()
        return torch.load(io.BytesIO(file.getvalue())), weights(net), norms

    checkpoints, (end, _), (norms, _) = zip(*loopback.run(2, run), strict=True)
    return checkpoints, end, norms


@pytest.mark.parametrize("codec", [None, "elias:2", "lowrank:0.25"])
def test_resuming_is_exact(codec):
    checkpoints, end, norms = checkpoint_and_end(codec)
    _, resumed, its_norms = checkpoint_and_end(codec, checkpoints)
    assert resumed.equal(end) and its_norms == norms


def test_the_stored_sample_resumes_with_its_trial_weights():
    sample = torch.load(SAMPLE)
    torch.testing.assert_close(checkpoint_and_end(None, sample["checkpoints"])[1], sample["end"], rtol=0, atol=1e-4)
    for checkpoint in sample["checkpoints"]:
        checkpoint["optimizer"]["pycoll"]["delay"]["weights"] = []
    assert (checkpoint_and_end(None, sample["checkpoints"])[1] - sample["end"]).abs().max() > 1e-3


@pytest.mark.parametrize(
    ("key", "value"), [("version", 2), ("weights", [1]), ("norms", None), ("share", -1), ("is_first", "no")]
)
def test_a_damaged_or_newer_entry_is_refused(key, value):
    checkpoints = torch.load(SAMPLE)["checkpoints"]
    for checkpoint in checkpoints:
        checkpoint["optimizer"]["pycoll"]["delay"][key] = value
    with pytest.raises(pycoll.InvalidArgument, match=key):
        checkpoint_and_end(None, checkpoints)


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


def clamps_after_the_step(net, optimizer, step):
    optimizer.step()
    net[0].weight.data.clamp_(min=0)


def edits_one_weight_late(net, optimizer, step):
    optimizer.step()
    net[2].weight.data[3, 5] += step == 2


def validates_in_training_mode(net, optimizer, step):
    optimizer.step()
    loss_of(net, 0).item()


def edits_clipped_gradients(net, optimizer, step):
    optimizer.clip_grad_norm_(0.1)
    net[0].weight.grad.mul_(2)
    optimizer.step()


def edits_before_the_backward_pass(net, optimizer, step):
    loss = loss_of(net, step)
    net[0].bias.data.zero_()
    loss.backward()
    optimizer.step()


@pytest.mark.parametrize(
    ("rest", "words"),
    [
        (clamps_after_the_step, "'0.weight' was changed after step"),
        (edits_one_weight_late, "'2.weight' was changed after step"),
        (validates_in_training_mode, "without a backward pass"),
        (edits_clipped_gradients, "changed after they were clipped"),
        (edits_before_the_backward_pass, "'0.bias' was changed between"),
    ],
)
def test_a_loop_that_the_delay_would_change_is_refused(rest, words):
    def run(comm):
        net = network()
        optimizer = delayed(comm, net)
        with pytest.raises(pycoll.Error, match=words):
            for step in range(5):
                optimizer.zero_grad()
                loss_of(net, step).backward()
                rest(net, optimizer, step)
        optimizer.close()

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


class Lookahead(torch.optim.Adam):
    def __init__(self, parameters, rate):
        super().__init__(parameters := list(parameters), rate)
        self.base = torch.optim.Adam(parameters, rate)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"kind": torch.optim.SGD}, "SGD diverges"),
        ({"kind": torch.optim.ASGD}, "ASGD diverges"),
        ({"kind": torch.optim.LBFGS}, "its own step"),
        ({"kind": Lookahead}, "another optimizer"),
        ({"error_reset": True}, "error_reset"),
        ({"on_failure": "continue"}, "on_failure"),
        ({"codec": "topk:0.1"}, "TopK"),
    ],
)
@pytest.mark.parametrize("ranks", [1, 2])
def test_it_is_refused_with(options, words, ranks):
    def run(comm):
        with pytest.raises(pycoll.InvalidArgument, match=f"delay=1 cannot be used.*{words}"):
            delayed(comm, network(), **options)

    loopback.run(ranks, run)


@pytest.mark.parametrize("delay", [2, -1, True, 0.5])
def test_other_delays_are_refused(delay):
    def run(comm):
        with pytest.raises(pycoll.InvalidArgument, match="delay"):
            pycoll.DistributedOptimizer(torch.optim.Adam(network().parameters()), None, comm, delay=delay)

    loopback.run(1, run)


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

"""With equal data on all ranks, a delay's trial step is the real one, so training is that of a single process."""

import copy
from contextlib import nullcontext

import pytest

torch = pytest.importorskip("torch")
from support.delayed_training import delayed, is_common, loss_of, network, numbers, train, weights  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.utils import clip_grad_norm_  # noqa: E402

import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402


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


@pytest.mark.parametrize("steps", range(1, 6))
def test_buffers_that_follow_the_weights_are_the_same_on_all_ranks(steps):
    """Spectral norm's vectors see each rank's trial weights."""
    first = network()
    nn.utils.parametrizations.spectral_norm(first[0])

    def run(comm):
        net = copy.deepcopy(first)
        optimizer = delayed(comm, net)
        train(comm, net, optimizer, range(steps))
        optimizer.close()
        assert all(is_common(comm, buffer) for buffer in net.buffers())

    loopback.run(2, run)

"""Drawn DDP scripts under PYCOLL_SYNC_EVERY have the bits of the same scripts with a local-step optimizer."""

import random
from contextlib import ExitStack, nullcontext
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")
from support.local_steps import flat, loss_of, network, run  # noqa: E402
from support.namespaces import missing  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

from pycoll.local_steps.replica import settings_for  # noqa: E402
from pycoll.optim.local.optimizer import LocalOptimizer  # noqa: E402

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
STEPS = 14
OPTIMIZERS = {
    "adamw": lambda net: [torch.optim.AdamW(net.parameters(), 0.01)],
    "fused": lambda net: [torch.optim.AdamW(net.parameters(), 0.01, fused=True)],
    "sgd": lambda net: [torch.optim.SGD(net.parameters(), 0.05, 0.9)],
    "muon": lambda net: [
        torch.optim.Muon([net[0].weight, net[3].weight], 0.01),
        torch.optim.AdamW([net[0].bias, net[3].bias], 0.01),
    ],
    "two": lambda net: [torch.optim.Adam(net[0].parameters(), 0.01), torch.optim.SGD(net[1:].parameters(), 0.05)],
}


def draw(seed):
    dice = random.Random(seed)
    flags = "clips", "schedules", "no_sync", "zeroes_late", "keeps_zeros", "evaluates", "eval_mode", "views", "unused"
    flags += ("static",)
    return SimpleNamespace(
        optimizer=dice.choice(list(OPTIMIZERS)),
        passes=dice.choice([1, 1, 3]),
        step=(step := dice.choice(["plain", "closure", "scaler"])),
        dtype=dice.choice([torch.float32, torch.float32, torch.float32 if step == "scaler" else torch.bfloat16]),
        **{flag: dice.random() < 0.4 for flag in flags},
    )


def weights_after_steps(script, rank, wrap):
    """wrap: None for the DDP script."""
    torch.manual_seed(0)
    net = network().to(script.dtype).train(not script.eval_mode)
    options = {"gradient_as_bucket_view": script.views, "find_unused_parameters": script.unused}
    options["static_graph"] = script.static and script.passes == 1 and not script.unused
    model = net if wrap else DistributedDataParallel(net, **options)
    inner = OPTIMIZERS[script.optimizer](net)
    schedules = [torch.optim.lr_scheduler.CosineAnnealingLR(each, STEPS) for each in inner if script.schedules]
    optimizers = list(map(wrap, inner)) if wrap else inner
    scaler, found = torch.amp.GradScaler("cpu", enabled=script.step == "scaler"), []

    def backward(step):
        for part in range(script.passes):
            with model.no_sync() if script.no_sync and not wrap and part < script.passes - 1 else nullcontext():
                loss = loss_of(model, 1000 * rank + 10 * step + part)
                for optimizer in optimizers if script.zeroes_late and not part else ():
                    optimizer.zero_grad(not script.keeps_zeros)
                overflows = script.step == "scaler" and step in (rank, 5 + 2 * rank)
                scaler.scale(loss * (float("inf") if overflows else 1)).backward()
        if script.clips:
            for optimizer in optimizers:
                scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(net.parameters(), 0.5)

    for step in range(STEPS):
        if script.step == "closure":
            optimizers[0].step(lambda step=step: backward(step))
        else:
            backward(step)
        for optimizer in optimizers[script.step == "closure" :]:
            scaler.step(optimizer)
        scaler.update()
        for schedule in schedules:
            schedule.step()
        if not script.zeroes_late:
            net.zero_grad(not script.keeps_zeros)
        with ExitStack() as stack:
            for optimizer in optimizers if wrap else ():
                stack.enter_context(optimizer.global_parameters())
            found.append(flat(net.state_dict().values()))
            if script.evaluates:
                with torch.no_grad():
                    found.append(loss_of(model, 7)[None])
    return found


@pytest.mark.parametrize(("hosts", "every", "seeds"), [(2, 4, range(16)), (3, 2, range(16, 20))])
def test_they_equal_the_optimizers_own_run(hosts, every, seeds):
    def body(rank):
        def wrap(optimizer):
            return LocalOptimizer(optimizer, None, None, *settings_for(optimizer, every, hosts), "raise", None)

        for script in map(draw, seeds):
            got, wanted = (weights_after_steps(script, rank, each) for each in (None, wrap))
            assert not torch.equal(wanted[0], wanted[-1 - script.evaluates]), script
            assert list(map(torch.equal, got, wanted, strict=True)) == [True] * len(wanted), script

    run(range(hosts), body, every)

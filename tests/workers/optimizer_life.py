"""DistributedOptimizer from its start to its end: agreement, checkpoints, schedules, misuse; see test_optim.py."""

import copy
import warnings
from functools import partial

import torch
from support.cases import RANK, SIZE, Cases, raises
from torch import nn
from workers.twins import Free, assert_equal, pair, same_on_every_rank, sgd, train

import pycoll

CASES = Cases()
case = CASES.add


@case
def different_models_raise():
    def build(change):
        layers = {"a": nn.Linear(4, 3), "b": nn.Linear(3, 2)}
        if RANK == SIZE - 1:
            change(layers)
        return nn.ModuleDict(layers)

    def attempt(change, **kwargs):
        model = build(change)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        pycoll.DistributedOptimizer(optimizer, model.named_parameters(), **kwargs)

    def rename(layers):
        layers["c"] = layers.pop("b")

    last = SIZE - 1
    table = [
        (rename, f"parameter 2 is 'c.weight' float32[2, 3] on rank {last}, but 'b.weight' float32[2, 3] on rank 0"),
        (
            lambda m: m.update(b=nn.Linear(3, 5)),
            f"'b.weight' float32[5, 3] on rank {last}, but 'b.weight' float32[2, 3]",
        ),
        (lambda m: m["a"].double(), f"parameter 0 is 'a.weight' float64[3, 4] on rank {last}"),
        (lambda m: m["b"].bias.requires_grad_(False), f"parameter 3 is 'b.bias' float32[2] (frozen) on rank {last}"),
        (lambda m: m.pop("b"), f"parameter 2, 'b.weight' float32[2, 3] on rank 0, does not exist on rank {last}"),
        (lambda m: m.update(d=nn.Linear(2, 1)), f"'d.weight' float32[1, 2] on rank {last}, does not exist on rank 0"),
    ]
    for change, text in table:
        if SIZE > 1:
            message = raises(pycoll.MismatchError, text, lambda c=change: attempt(c))
            assert message.startswith("DistributedOptimizer: "), message
            same_on_every_rank("messages", message)
    if SIZE > 1:
        text = (
            f"bucket_bytes is {1 + last} on rank {last}, but 1 on rank 0"
            if SIZE == 2
            else "bucket_bytes is 2 on rank 1"
        )
        raises(pycoll.MismatchError, text, lambda: attempt(lambda m: None, bucket_bytes=1 + RANK))


@case
def state_dict_round_trip():
    make = lambda p: torch.optim.Adam(p, lr=0.01)  # noqa: E731
    mine, optimizer, reference, plain = pair(make)
    train(mine, optimizer, lambda step: mine.loss(step, RANK), 3)
    train(reference, plain, lambda step: reference.joined(step), 3)
    saved, weights = copy.deepcopy(optimizer.state_dict()), copy.deepcopy(mine.state_dict())
    assert saved.keys() - plain.state_dict().keys() == ({"pycoll_bucket_order"} if SIZE > 2 else set())

    again = Free()
    resumed = pycoll.DistributedOptimizer(make(again.parameters()), again.named_parameters())
    if RANK == 0:  # only rank 0 has the checkpoint
        again.load_state_dict(weights)
        resumed.load_state_dict(saved)
    resumed.broadcast_state()
    alone = Free()
    alone.load_state_dict(weights)
    alone_optimizer = make(alone.parameters())
    alone_optimizer.load_state_dict(copy.deepcopy(saved))  # a checkpoint loads without pycoll too

    for step in range(3, 6):
        for opt, loss in (
            (optimizer, mine.loss(step, RANK)),
            (resumed, again.loss(step, RANK)),
            (plain, reference.joined(step)),
            (alone_optimizer, alone.joined(step)),
        ):
            opt.zero_grad()
            loss.backward()
            opt.step()
    for model in (mine, again, alone):
        assert_equal(model, reference)


@case
def schedulers():
    makers = [
        lambda o: torch.optim.lr_scheduler.StepLR(o, 2, 0.5),
        lambda o: torch.optim.lr_scheduler.OneCycleLR(o, 0.5, total_steps=6),
        lambda o: torch.optim.lr_scheduler.CosineAnnealingLR(o, 5),
        lambda o: torch.optim.lr_scheduler.LambdaLR(o, lambda e: 0.9**e),
    ]
    for make in makers:
        mine, optimizer, reference, plain = pair(sgd)
        rates = []
        with warnings.catch_warnings():
            warnings.simplefilter("error")  # "call optimizer.step() before lr_scheduler.step()" would be one
            for opt, loss in ((optimizer, partial(mine.loss, rank=RANK)), (plain, reference.joined)):
                scheduler = make(opt)
                rates.append([])
                for step in range(5):
                    opt.zero_grad()
                    loss(step).backward()
                    opt.step()
                    scheduler.step()
                    rates[-1].append(opt.param_groups[0]["lr"])
        assert rates[0] == rates[1]
        assert_equal(mine, reference)


@case
def initial_state_comes_from_rank_0():
    torch.manual_seed(RANK)
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4))
    before = [p.detach().clone() for p in model.parameters()]
    inner = torch.optim.SGD(model.parameters(), lr=0.1 * (RANK + 1), momentum=0.5)
    if RANK == 0:  # only rank 0 has momentum
        model(torch.randn(5, 3)).square().sum().backward()
        inner.step()
        before = [p.detach().clone() for p in model.parameters()]
        inner.zero_grad()
    optimizer = pycoll.DistributedOptimizer(inner, model.named_parameters())
    optimizer.broadcast(model.buffers())
    assert optimizer.param_groups[0]["lr"] == 0.1
    momentum = [optimizer.state[p]["momentum_buffer"] for p in model.parameters()]
    same_on_every_rank("state", *model.parameters(), *model.buffers(), *momentum)
    if RANK == 0:
        assert all(torch.equal(p, b) for p, b in zip(model.parameters(), before, strict=True))


@case
def added_group():
    mine, reference = Free(), Free()
    optimizer = pycoll.DistributedOptimizer(sgd([mine.p[0]]), mine.named_parameters())
    plain = sgd([reference.p[0]])
    train(mine, optimizer, lambda step: mine.loss(step, RANK, (0,)), 2)
    train(reference, plain, lambda step: reference.joined(step, only=(0,)), 2)
    optimizer.add_param_group({"params": [mine.p[1], mine.p[2]], "lr": 0.5})
    plain.add_param_group({"params": [reference.p[1], reference.p[2]], "lr": 0.5})
    train(mine, optimizer, lambda step: mine.loss(step, RANK), 3)
    train(reference, plain, reference.joined, 3)
    assert_equal(mine, reference)
    if SIZE > 1:
        mine.extra = nn.Parameter(torch.zeros(2 + RANK))
        message = raises(
            pycoll.MismatchError, "'group2.0' float32[", lambda: optimizer.add_param_group({"params": mine.extra})
        )
        assert "[3] in group 2 on rank 1" in message
        assert len(optimizer.param_groups) == 2


@case
def two_optimizers():
    # As in adversarial training: the second loss also reaches the first optimizer's parameters.
    def run(model, first, second, loss):
        for step in range(4):
            first.zero_grad()
            loss(2 * step, only=(0, 1)).backward()
            first.step()
            second.zero_grad()
            loss(2 * step + 1).backward()
            second.step()

    mine, reference = Free(), Free()
    run(
        mine,
        pycoll.DistributedOptimizer(sgd(mine.p[:2]), bucket_bytes=1),
        pycoll.DistributedOptimizer(sgd(mine.p[2:]), bucket_bytes=1),
        lambda step, **kwargs: mine.loss(step, RANK, **kwargs),
    )
    run(reference, sgd(reference.p[:2]), sgd(reference.p[2:]), reference.joined)
    assert_equal(mine, reference)


@case
def hooks_run_once_and_go():
    mine, optimizer, reference, plain = pair(sgd)
    calls = []
    optimizer.register_step_post_hook(lambda *_: calls.append("post"))
    optimizer.optimizer.register_step_pre_hook(lambda *_: calls.append("pre"))
    train(mine, optimizer, lambda step: mine.loss(step, RANK), 2)
    assert calls == ["pre", "post"] * 2
    if SIZE > 1:
        text = "parameter 'p.0' belongs to another DistributedOptimizer"
        raises(
            pycoll.InvalidArgument,
            text,
            lambda: pycoll.DistributedOptimizer(sgd(mine.parameters()), mine.named_parameters()),
        )
    optimizer.close()
    optimizer.close()
    raises(pycoll.Error, "was closed", optimizer.step)
    again = pycoll.DistributedOptimizer(optimizer.optimizer, mine.named_parameters())
    for step in (2, 3):
        again.zero_grad()
        mine.loss(step, RANK).backward()
        again.step()
    train(reference, plain, reference.joined, 4)
    assert_equal(mine, reference)
    del again, optimizer  # without close(): the hooks go with the optimizer
    if SIZE > 1:
        pycoll.DistributedOptimizer(sgd(mine.parameters()), mine.named_parameters()).close()


@case
def misuse():
    mine, optimizer, _, _ = pair(sgd)
    if SIZE > 1:
        mine.loss(0, RANK).backward()
        text = "backward() reached parameter 'p.2' twice before step(): run all passes but the last inside no_sync()"
        raises(pycoll.Error, "twice before step()", lambda: mine.loss(1, RANK, (2,)).backward())
        optimizer.zero_grad()
        mine.loss(0, RANK).backward()
        assert text in raises(pycoll.Error, text, lambda: mine.loss(1, RANK, (2,)).backward())
        raises(pycoll.Error, "gradients were changed", optimizer.step)  # by the pass that was refused
        optimizer.zero_grad()
    model = nn.Linear(2, 2)
    model.bias.requires_grad_(False)
    optimizer = pycoll.DistributedOptimizer(sgd(model.parameters()), model.named_parameters())
    model.bias.requires_grad_(True)
    model(torch.ones(1, 2)).sum().backward()
    raises(pycoll.InvalidArgument, "parameter 'bias' has a gradient but was frozen", optimizer.step)

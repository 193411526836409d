"""Shards and servers step as one process does, or refuse an optimizer that couples what they would divide."""

import copy
import random
from functools import partial

import pytest

torch = pytest.importorskip("torch")
from support.server_training import network, numbers_of, train  # noqa: E402

import pycoll  # noqa: E402
from pycoll import PSOptimizer, ShardedOptimizer, loopback  # noqa: E402


class Clipped(torch.optim.AdamW):
    """It clips by the norm of all gradients, which none of its options tells."""

    def step(self, closure=None):
        torch.nn.utils.clip_grad_norm_([p for group in self.param_groups for p in group["params"]], 0.1)
        return super().step(closure)


class Normalized(torch.optim.Optimizer):
    """It couples the elements of a parameter, counts steps in its groups, and has an option in an attribute."""

    def __init__(self, parameters, lr, power=0.0, d=1.0):
        super().__init__(parameters, {"lr": lr, "d": d, "count": 0})
        self.power = power

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            group["count"] += 1
            for parameter in (each for each in group["params"] if each.grad is not None):
                parameter -= group["lr"] / group["count"] ** self.power * parameter.grad / parameter.grad.norm()


class Sign(torch.optim.SGD):
    def step(self, closure=None):
        for parameter in (p for group in self.param_groups for p in group["params"] if p.grad is not None):
            parameter.grad.sign_()
        return super().step(closure)


class Noisy(torch.optim.SGD):
    def step(self, closure=None):
        for parameter in (p for group in self.param_groups for p in group["params"]):
            parameter.data.add_(random.SystemRandom().random())  # The other rank's thread seeds torch's generator.


class NeedsSetUp(torch.optim.SGD):
    """A trial fails, since it lacks what set_up() adds."""

    def step(self, closure=None):
        return self.kernels[0](self, closure)


def set_up(parameters):
    optimizer = NeedsSetUp(parameters, lr=0.1)
    optimizer.kernels = [torch.optim.SGD.step]
    return optimizer


def of_torch(name):
    if not hasattr(torch.optim, name):
        pytest.skip(f"this torch has no {name}")
    return lambda parameters: getattr(torch.optim, name)([p for p in parameters if p.dim() == 2], lr=0.01)


def run(make, wrap=None, comm=None):
    """It trains under a schedule, and resumes half way. All ranks have the same batches."""
    model, saved = network(), None
    for _ in range(2):
        optimizer = make(model.parameters())
        if wrap:
            optimizer = wrap(optimizer, model.named_parameters(), comm)
        if saved:
            optimizer.load_state_dict(saved)
        train(optimizer, model, 0, 3, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9))
        saved = copy.deepcopy(optimizer.state_dict())
        if wrap:
            optimizer.close()
    return numbers_of(model)


def check(make, wrap):
    for got in loopback.run(2, partial(run, make, wrap), timeout=60):
        torch.testing.assert_close(got, run(make))


@pytest.mark.parametrize("wrap", [ShardedOptimizer, partial(PSOptimizer, piece_bytes=256)], ids=["sharded", "server"])
@pytest.mark.parametrize("name", ["Muon", "Adafactor", "own"])
def test_an_optimizer_that_couples_elements_gets_whole_parameters(name, wrap):
    check(partial(Normalized, lr=0.1, power=0.5) if name == "own" else of_torch(name), wrap)


def test_one_server_may_couple_parameters():
    check(Clipped, partial(PSOptimizer, servers=[0]))


def test_an_elementwise_optimizer_of_the_script_s_own_may_be_cut():
    check(Sign, partial(ShardedOptimizer, split="elements"))


def test_a_split_vouches_for_an_optimizer_that_no_trial_can_judge():
    check(set_up, partial(ShardedOptimizer, split="parameters"))


def with_options(**options):
    return lambda parameters: Sign([{"params": parameters, **options}])


@pytest.mark.parametrize("wrap", [ShardedOptimizer, PSOptimizer, pycoll.ParameterServer])
@pytest.mark.parametrize(
    ("make", "cause"),
    [
        (partial(Clipped, lr=0), "depending on the others"),
        (Noisy, "random numbers"),
        (set_up, "fails in a trial.*kernels"),
        (with_options(d=1e-6), "one step size"),
        (with_options(max_grad_norm=1.0), "norm of all gradients"),
    ],
)
def test_an_optimizer_that_couples_parameters_is_refused(wrap, make, cause):
    def body(comm):
        with pytest.raises(pycoll.InvalidArgument, match=f"{cause}.* use DistributedOptimizer"):
            run(make, wrap, comm)

    loopback.run(2, body, timeout=60)


def test_elements_that_are_coupled_are_not_cut():
    def body(comm):
        with pytest.raises(pycoll.InvalidArgument, match="Normalized needs whole parameters"):
            run(partial(Normalized, lr=0.1), partial(ShardedOptimizer, split="elements"), comm)

    loopback.run(2, body, timeout=60)


def test_servers_refuse_an_optimizer_whose_weights_for_evaluation_need_its_state():
    kind = type("ScheduleFree", (torch.optim.SGD,), {"eval": lambda self: None, "train": lambda self: None})
    with pytest.raises(pycoll.InvalidArgument, match=r"ScheduleFree\.eval\(\) needs the state"):
        loopback.run(1, partial(run, kind, PSOptimizer), timeout=60)

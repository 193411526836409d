"""Training loops that rely on one shared model keep their meaning under codec="auto", however slow the link is."""

import copy

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
from support.launch import run_group  # noqa: E402
from support.links import pretend_rate  # noqa: E402
from torch import nn  # noqa: E402

import pycoll  # noqa: E402


def make(comm, outputs=32, **options):
    model = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, outputs))
    inner = torch.optim.AdamW(model.parameters(), 3e-3)
    return model, pycoll.DistributedOptimizer(inner, model.named_parameters(), comm, codec="auto", **options)


def step(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def error_of(model, x):
    return (model(x) - x).square().mean()


def assert_equal_on_ranks(comm, model):
    assert torch.equal(*comm.allgather_object(nn.utils.parameters_to_vector(model.parameters()).detach()))


def only_error_reset_true_allows_error_reset(comm):
    for error_reset in False, True:
        model, optimizer = make(comm, error_reset=error_reset)
        for _ in range(10):
            step(optimizer, error_of(model, torch.randn(16, 32)))
        choice = optimizer.state_dict()["pycoll"]["auto"]
        assert choice["error_reset"] == error_reset and choice["codec"] != "none"


def clamped_weights_keep_their_bounds(comm):
    model, optimizer = make(comm)
    least = []
    model[2].register_forward_hook(lambda layer, *_: least.append(float(layer.weight.detach().min())))
    for _ in range(20):
        step(optimizer, error_of(model, torch.randn(16, 32)))
        model[2].weight.detach().clamp_(min=0)
    assert min(least[1:]) == 0


def all_ranks_skip_by_the_norm_of_torch(comm):
    (model, optimizer), skipped = make(comm), []
    for i in range(20):
        optimizer.zero_grad()
        error_of(model, torch.randn(16, 32) * (1000 if (i, comm.rank) == (10, 1) else 1)).backward()
        if nn.utils.clip_grad_norm_(model.parameters(), 1.0) < 10:
            optimizer.step()
        else:
            skipped.append(i)
        assert comm.allgather_object(skipped) == [skipped, skipped]
    assert skipped == [10]
    assert_equal_on_ranks(comm, model)


def target_networks_stay_equal(comm):
    (generator, for_generator), (critic, for_critic) = make(comm), make(comm, 1)
    target = copy.deepcopy(critic).requires_grad_(False)
    for _ in range(20):
        real, fake = 1 + torch.randn(16, 32), generator(torch.randn(16, 32))
        step(for_critic, ((critic(real) - 1).square() + critic(fake.detach()).square()).mean())
        critic.requires_grad_(False)
        step(for_generator, (critic(fake) - 1).square().mean())
        critic.requires_grad_(True)
        for slow, fast in zip(target.parameters(), critic.parameters(), strict=True):
            slow.lerp_(fast.detach(), 0.05)
    assert_equal_on_ranks(comm, critic)
    assert_equal_on_ranks(comm, target)


def uneven_shares_keep_their_weights(comm):
    model, optimizer = make(comm)
    for i in range(400):
        optimizer.param_groups[0]["lr"] = 3e-3 * (1 - i / 400)
        x = 1 + torch.randn((90, 10)[comm.rank], 32)
        target = comm.rank + 3 * torch.randn_like(x)
        step(optimizer, (model(x) - target).square().mean(1).sum() * comm.size / 100)
    # A tenth of the samples have the target 1. Optimizers of each rank's own would predict about 0.3.
    assert float(model(1 + torch.randn(1000, 32)).detach().mean()) == pytest.approx(0.1, abs=0.03)


def validation_without_eval_gives_one_loss(comm):
    model, optimizer = make(comm)
    held_out = torch.randn(64, 32, generator=torch.Generator().manual_seed(9))
    for _ in range(20):
        step(optimizer, error_of(model, torch.randn(16, 32)))
        assert torch.equal(*comm.allgather_object(error_of(model, held_out).detach()))


@pytest.mark.parametrize(
    "loop",
    [
        only_error_reset_true_allows_error_reset,
        clamped_weights_keep_their_bounds,
        all_ranks_skip_by_the_norm_of_torch,
        target_networks_stay_equal,
        uneven_shares_keep_their_weights,
        validation_without_eval_gives_one_loss,
    ],
)
@pytest.mark.extended
def test_on_a_very_slow_link(loop):
    def body(comm):
        pretend_rate(1e4).start()
        torch.manual_seed(comm.rank)
        loop(comm)

    run_group(2, body, transport="tcp")

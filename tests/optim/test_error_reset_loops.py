"""The loops that error reset changes, written as docs/reference/codecs.md advises."""

import pytest

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402

import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402


def numbers(seed):
    return torch.randn(16, 32, generator=torch.Generator().manual_seed(seed))


def make(comm):
    model = nn.Linear(32, 32)
    return model, pycoll.DistributedOptimizer(torch.optim.Adam(model.parameters(), 0.01), None, comm, error_reset=True)


def test_a_frozen_critic_keeps_the_shared_weights_in_its_generators_loss():
    def run(comm):
        (generator, for_generator), (critic, for_critic) = make(comm), make(comm)
        for step in range(6):
            fake = generator(numbers(2 * step + comm.rank))
            for_critic.zero_grad()
            critic(fake.detach()).square().mean().backward()
            for_critic.step()
            critic.requires_grad_(False)
            for_generator.zero_grad()
            (critic(fake) - 1).square().mean().backward()
            for_generator.step()
            critic.requires_grad_(True)
            assert torch.equal(*comm.allgather_object(critic.weight.detach()))
        assert for_critic.residuals()[0].any()
        for_generator.close(), for_critic.close()

    loopback.run(2, run, timeout=60)


def test_a_clamp_in_a_hook_of_the_wrapped_optimizer_holds_in_every_forward_pass():
    def run(comm):
        model, optimizer = make(comm)

        def clamp(*_):
            model.weight.data.clamp_(min=0)

        clamp()
        optimizer.optimizer.register_step_post_hook(clamp)
        for step in range(30):
            x = numbers(2 * step + comm.rank)
            optimizer.zero_grad()
            (model(x) - x).square().mean().backward()
            assert model.weight.min() == 0
            optimizer.step()
        optimizer.close()

    loopback.run(2, run, timeout=60)

"""Under PYCOLL_SYNC_EVERY, all ranks have one model between steps, whatever the script does there."""

import copy
import io
from contextlib import nullcontext

import numpy as np
import pytest

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from support.local_steps import EVERY, flat, is_common, loss_of, network, run, train  # noqa: E402
from support.namespaces import missing, sent_by_host  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import pycoll  # noqa: E402
from pycoll.training.gradients.host_rounds import codec_for  # noqa: E402

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")


def start(net=None, **options):
    net = net or network()
    return net, DistributedDataParallel(net, **options), torch.optim.AdamW(net.parameters(), 0.01)


def held_out(model):
    with torch.no_grad():
        return float(loss_of(model, 77, 512))


def stays_common(net):
    def check(step):
        assert is_common(net.parameters()), step

    return check


@pytest.mark.parametrize("places", [[0, 0, 1], [0, 1, 0, 1]], ids=str)
def test_a_hosts_ranks_average_exactly_and_all_evaluate_one_model(places):
    def body(rank):
        net, model, optimizer = start(network(norm=True))
        first = held_out(model.eval())
        model.train()

        def after(step):
            gradients = [None] * len(places)
            dist.all_gather_object(gradients, flat(each.grad for each in net.parameters()))
            assert [torch.equal(each, gradients[rank]) for each in gradients] == [at == places[rank] for at in places]
            assert is_common(net.state_dict().values())
            if step % 7 == 0:
                assert is_common([torch.tensor(held_out(model.eval()))])
                model.train()

        train(model, optimizer, range(60), after)
        assert held_out(model.eval()) < first / 8

    run(places, body)


@pytest.mark.parametrize("every", [2, 8])
def test_a_model_that_converges_within_a_round_stays_stable(every):
    def body(rank):
        _, model, optimizer = start()
        train(model, optimizer, range(120))
        assert held_out(model) < 0.03  # Dense training reaches 0.01, and an unlimited outer step 0.4.

    run([0, 1], body, every)


def test_any_rank_saves_the_shared_model_within_a_step_too_and_a_new_run_resumes():
    def body(rank):
        net, model, optimizer = start()
        train(model, optimizer, range(41))
        shared, loss = flat(net.parameters()), held_out(model)
        assert torch.equal(flat(copy.deepcopy(model).parameters()), shared)
        loss_of(model, rank)
        assert not is_common(net.parameters())
        torch.save([net.state_dict(), optimizer.state_dict()], file := io.BytesIO())
        dist.broadcast_object_list(saved := [file.getvalue()], 1)
        weights, state = torch.load(io.BytesIO(saved[0]))
        assert torch.equal(flat(weights.values()), shared)

        net, model, optimizer = start()
        net.load_state_dict(weights)
        optimizer.load_state_dict(state)
        train(model, optimizer, range(41, 44))
        assert held_out(model) < 2 * loss
        train(model, optimizer, range(44, 80), stays_common(net))
        assert held_out(model) < loss

    run([0, 1], body)


@pytest.mark.parametrize("within_step", [False, True])
def test_loading_discards_what_was_trained_before(within_step):
    def body(rank):
        net, model, optimizer = start()
        train(model, optimizer, range(9))
        good = copy.deepcopy(net.state_dict())
        optimizer.param_groups[0]["lr"] = float("nan")
        train(model, optimizer, range(9, 18))
        assert flat(net.parameters()).isnan().any()
        if within_step:
            loss_of(model, rank).backward()
        net.load_state_dict(good)
        optimizer = torch.optim.AdamW(net.parameters(), 0.0)
        train(model, optimizer, range(3 * EVERY))
        assert torch.equal(flat(net.parameters()), flat(good.values()))

    run([0, 1], body)


def test_swapping_weights_between_steps_changes_nothing():
    def body(rank):
        def trained(swaps):
            torch.manual_seed(0)
            net, model, optimizer = start()
            other = network().state_dict()

            def swap(step):
                kept = copy.deepcopy(net.state_dict())
                net.load_state_dict(other)
                held_out(model)
                net.load_state_dict(kept)

            train(model, optimizer, range(13), swap if swaps else stays_common(net))
            return flat(net.parameters())

        assert torch.equal(trained(True), trained(False))

    run([0, 1], body)


def test_an_edit_after_every_step_holds_and_training_goes_on():
    def body(rank):
        net, model, optimizer = start()
        first = held_out(model)

        def normalize(step):
            net[0].weight.data.div_(2 * net[0].weight.data.norm(dim=1, keepdim=True))
            assert is_common(net.parameters())

        optimizer = torch.optim.AdamW([net[0].weight], 0.01)
        train(model, optimizer, range(80), normalize)
        assert held_out(model) < 0.6 * first

    run([0, 1], body)


def test_a_frozen_parameter_stays_and_a_late_one_trains():
    def body(rank):
        net, model, _ = start(find_unused_parameters=True)
        optimizer, first = torch.optim.AdamW(net[0].parameters(), 0.01), flat(net[3].parameters())
        train(model, optimizer, range(10))
        frozen = net[0].weight.requires_grad_(False).clone()
        optimizer.add_param_group({"params": list(net[3].parameters())})
        net.zero_grad()
        train(model, optimizer, range(10, 30), stays_common(net))
        assert torch.equal(net[0].weight, frozen) and not torch.equal(flat(net[3].parameters()), first)

    run([0, 1], body)


def test_a_step_that_one_host_skips_is_counted():
    def body(rank):
        net, model, optimizer = start()
        for step in range(30):
            model.zero_grad() if step % 2 else optimizer.zero_grad()
            loss_of(model, 1000 * rank + step).backward()
            skippers = {5: 0, 10: 1, 15: 1, 20: 1}
            if skippers.get(step) != rank:
                optimizer.step()
            assert step in skippers or is_common(net.parameters())

    run([0, 1], body)


def test_rank_0_alone_evaluates_a_model_with_buffers_and_runs_a_backward_pass():
    def body(rank):
        net = network(norm=True)
        net.register_buffer("count", torch.zeros(1))
        net, model, optimizer = start(net)

        def after(step):
            assert is_common(net.parameters())
            if rank == 0 and step % 5 == 0:
                loss_of(net.eval(), step).backward()
                held_out(net)
                model.train()

        train(model, optimizer, range(30), after)
        for step in range(30, 43):  # DDP pairs this broadcast with the others' next one.
            if rank == 0 and step % 3 == 0:
                held_out(model.eval())
                model.train()
            train(model, optimizer, [step])
        assert is_common([*net.parameters(), net[1].running_var]) and not net[1].running_var.eq(1).any()

    run([0, 1], body)


def test_loaded_statistics_stay():
    def body(rank):
        net, model, optimizer = start(network(norm=True))
        train(model, optimizer, range(EVERY))
        net.load_state_dict(net.state_dict() | {"1.running_mean": torch.full([64], 100.0)})
        train(model, optimizer, range(2), lambda _: np.testing.assert_array_less(50, net[1].running_mean))

    run([0, 1], body)


@pytest.mark.parametrize("swaps", [False, True])
def test_evaluating_between_the_passes_of_an_accumulation(swaps):
    def body(rank):
        net, model, optimizer = start()
        train(model, optimizer, range(10))
        wanted = torch.ones_like(flat(net.parameters())) if swaps else flat(net.parameters())
        loss_of(model, rank).backward()
        kept = [each.detach().clone() for each in net.parameters()]
        for each in net.parameters() if swaps else ():
            each.data.fill_(1)
        assert torch.equal(flat(net.state_dict().values()), wanted)
        assert torch.equal(flat(model.eval().parameters()), wanted)
        for each, values in zip(net.parameters(), kept, strict=True) if swaps else ():
            each.data.copy_(values)
        loss_of(model.train(), rank + 2).backward()
        optimizer.step()
        train(model, optimizer, range(11, 20), stays_common(net))

    run([0, 1], body)


@pytest.mark.parametrize("freezes", [False, True])
def test_both_networks_of_a_gan_are_shared_and_count_one_step(freezes):
    def body(rank):
        (maker, generator, its_optimizer), (critic, discriminator, optimizer) = start(), start(nn.Linear(4, 1))
        firsts, changes = [flat(each.parameters()) for each in (maker, critic)], []
        for step in range(2 * EVERY):
            fake = generator(torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * rank + step)))
            optimizer.zero_grad()
            discriminator.requires_grad_()(fake.detach()).square().mean().backward()
            optimizer.step()
            its_optimizer.zero_grad()
            with discriminator.no_sync() if freezes else nullcontext():
                discriminator.requires_grad_(not freezes)(fake).mean().backward()
            its_optimizer.step()
            assert is_common([*maker.parameters(), *critic.parameters()])
            changes.append(not torch.equal(flat(critic.parameters()), firsts[1]))
        assert changes.index(True) == 2 and not torch.equal(flat(maker.parameters()), firsts[0])

    run([0, 1], body)


class Decaying(torch.optim.Optimizer):
    """It steps another optimizer, and then changes the weights by the host's gradients."""

    def __init__(self, inner):
        super().__init__(inner.param_groups[0]["params"], {})
        self.inner = inner

    def step(self):
        self.inner.step()
        for each in self.param_groups[0]["params"]:
            each.data.sub_(each.grad, alpha=0.01)


def test_nested_optimizers_compiled_models_and_a_second_wrapper():
    def body(rank):
        net, model, optimizer = start()
        first = held_out(model)
        train(torch.compile(model, backend="eager"), Decaying(optimizer), range(10), stays_common(net))
        second = held_out(model)
        del model
        train(DistributedDataParallel(net), optimizer, range(10, 40), stays_common(net))
        assert held_out(net) < second < first

    run([0, 1], body)


def test_weights_that_one_rank_edits_are_found():
    def body(rank):
        net, model, optimizer = start()
        train(model, optimizer, range(3))
        net[0].bias.data.add_(rank)
        with pytest.raises(pycoll.MismatchError, match=r"'0\.bias'"):
            train(model, optimizer, range(3, 80))

    run([0, 1], body)


def test_a_host_sends_about_a_bit_for_each_parameter_and_round():
    def body(rank):
        net, model, optimizer = start(nn.Sequential(nn.Linear(16, 768), nn.Linear(768, 768), nn.Linear(768, 4)))
        train(model, optimizer, range(2 * EVERY))
        dist.barrier()
        before = sent_by_host()
        train(model, optimizer, range(4 * EVERY))
        dist.barrier()
        assert 0.7 < 8 * (sent_by_host() - before) / 4 / len(flat(net.parameters())) < 1.6

    run([0, 0, 1, 2], body)


@pytest.mark.parametrize("hosts", [2, 3, 8, 16, 64])
def test_a_hosts_payloads_do_not_grow_with_the_hosts(hosts):
    payload = pycoll.codec.encode(torch.randn(1 << 20).numpy(), codec_for(hosts))
    assert 0.6 < (hosts - 1) * 8 * len(payload) / (1 << 20) <= 0.91

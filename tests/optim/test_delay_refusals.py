"""The loops and options that delay=1 refuses."""

import pytest

torch = pytest.importorskip("torch")
from support.delayed_training import delayed, loss_of, network  # noqa: E402

import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402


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

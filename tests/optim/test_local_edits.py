"""Local-step optimizers under scripts that load, freeze, cast, swap and constrain their weights."""

import copy
from functools import partial

import pytest

torch = pytest.importorskip("torch")
import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402
from pycoll.optim.checks.samples import sample_indices  # noqa: E402

KINDS = {
    "diloco": partial(pycoll.DiLoCo, codec="sign"),
    "sparseloco": pycoll.SparseLoCo,
    "streaming": partial(pycoll.SparseLoCo, fragments=2, delay=2),
}
each_kind = pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)


def draw(seed):
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(shape, generator=generator) for shape in ((24, 32), (24,))]


def equal(first, second):
    return all(map(torch.equal, first, second, strict=True))


class Run:
    """SGD on random gradients, in rounds of 4 steps."""

    def __init__(self, comm, kind, seed=0, dtype=torch.float32):
        self.rank, self.steps = comm.rank, 0
        self.model = [torch.nn.Parameter(values.to(dtype)) for values in draw(seed)]
        self.optimizer = kind(torch.optim.SGD(self.model, lr=0.01), comm=comm, sync_every=4)

    def train(self, steps, scale=1.0):
        for _ in range(steps):
            self.steps += 1
            for parameter, gradient in zip(self.model, draw(100 * self.steps + self.rank), strict=True):
                parameter.grad = (scale * gradient).to(parameter.dtype) if parameter.requires_grad else None
            self.optimizer.step()
        return [parameter.detach().clone() for parameter in self.model]

    def load(self, weights):
        for parameter, values in zip(self.model, weights, strict=True):
            parameter.data.copy_(values)

    def sent(self):
        self.optimizer.synchronize()
        return self.optimizer.stats()["wire_bytes"]


@each_kind
def test_loading_after_wrapping_is_loading_before(kind):
    def body(comm):
        before, after = Run(comm, kind, seed=1), Run(comm, kind)
        after.load(draw(1))
        assert equal(before.train(9), after.train(9))
        assert after.sent() - before.sent() < after.model[0].nbytes

    loopback.run(2, body)


@pytest.mark.sweep
@each_kind
@pytest.mark.parametrize("loaders", [{0, 1, 2}, {1}], ids=str)
def test_loaded_weights_stay_at_any_step(kind, loaders):
    def body(comm):
        run = Run(comm, kind)
        for at, idle in (0, 0), (4, 0), (4, 9), (5, 9), (6, 1), (7, 9):
            run.train(at)
            weights = draw(1 + run.steps)
            if comm.rank in loaders:
                run.load(weights)
                with run.optimizer.global_parameters():
                    assert equal(run.model, weights)
            run.train(idle, scale=0)
            run.optimizer.synchronize()
            assert equal(run.model, weights), (at, idle)

    loopback.run(3, body)


@each_kind
def test_a_frozen_parameter_is_averaged_once_and_trains_again(kind):
    def body(comm):
        run = Run(comm, kind)
        mean = comm.allreduce(run.train(7)[0], op="avg")
        run.model[0].requires_grad_(False)
        assert torch.equal(run.train(13)[0], mean)
        run.model[0].requires_grad_(comm.rank == 1)
        run.train(8)
        run.optimizer.synchronize()
        assert not torch.equal(run.model[0], mean)
        return run.model

    assert equal(*loopback.run(2, body))


@each_kind
def test_an_edit_that_the_sample_misses_stays(kind):
    def body(comm):
        run = Run(comm, kind)
        run.train(6)
        weights = run.model[0].detach().view(-1)
        missed = min(set(range(len(weights))) - set(sample_indices(len(weights), weights.device).tolist()))
        weights[missed] = 8.0
        run.train(9, scale=0)
        assert weights[missed] == 8.0

    loopback.run(2, body)


def test_gossip_leaves_a_frozen_parameter_alone():
    def body(comm):
        run = Run(comm, partial(pycoll.gossip.GossipOptimizer, codec="int8"))
        own = run.train(4)[0]
        run.model[0].requires_grad_(False)
        assert torch.equal(run.train(8)[0], own)

    loopback.run(2, body)


CONSTRAINTS = {
    "clamp": lambda p: p.data.clamp_(-0.1, 0.1),
    "mask": lambda p: p.data[::2].zero_(),
    "normalize": lambda p: p.data.div_(p.data.norm(dim=-1, keepdim=True)),
    "decay": lambda p: p.data.mul_(0.95),
    "alternate": lambda p: p.requires_grad_(not p.requires_grad),
}


@pytest.mark.parametrize("constrain", CONSTRAINTS.values(), ids=CONSTRAINTS)
def test_edits_after_every_step_stay_compressed(constrain):
    def body(comm):
        run, sent = Run(comm, pycoll.SparseLoCo), []
        for _ in range(2):
            for _ in range(12):
                run.train(1)
                constrain(run.model[0])
            sent.append(run.sent())
        assert sent[1] - sent[0] < run.model[0].nbytes / 2
        return run.model

    assert equal(*loopback.run(2, body))


def test_edits_before_steps_without_gradients_are_progress():
    def body(comm):
        by_hand, usual = Run(comm, pycoll.DiLoCo), Run(comm, pycoll.DiLoCo)
        for _ in range(8):
            usual.train(1)
            for parameter, twin in zip(by_hand.model, usual.model, strict=True):
                parameter.data.add_(twin.grad, alpha=-0.01)
            by_hand.optimizer.step()
        assert equal(by_hand.model, usual.model)

    loopback.run(2, body)


@pytest.mark.sweep
@each_kind
@pytest.mark.parametrize("model_first", [True, False])
def test_swaps_and_resumes_change_nothing_while_a_reset_is_pending(kind, model_first):
    def body(comm):
        straight, run = Run(comm, kind), Run(comm, kind)
        for step in range(13):
            if step == 5 and comm.rank == 0:
                straight.load(draw(1))
                run.load(draw(1))
            weights, state = run.train(0), copy.deepcopy(run.optimizer.state_dict())
            run.train(4)
            run.steps = step
            run.load(weights if model_first else draw(2))
            run.optimizer.load_state_dict(state)
            run.load(weights)
            assert equal(run.train(1), straight.train(1)), step

    loopback.run(2, body)


@pytest.mark.parametrize("cast_later", [False, True])
def test_rounding_to_16_bits_is_no_progress(cast_later):
    def body(comm):
        kind = partial(pycoll.DiLoCo, outer_optimizer=partial(torch.optim.SGD, lr=3.3))
        run = Run(comm, kind, dtype=torch.float32 if cast_later else torch.bfloat16)
        run.train(4)
        for parameter in run.model:
            parameter.grad, parameter.data = None, parameter.data.bfloat16()
        assert equal(run.train(0), run.train(12, scale=0))

    loopback.run(2, body)


@pytest.mark.parametrize("kind", [pycoll.DiLoCo, pycoll.gossip.GossipOptimizer])
def test_a_resized_parameter_is_refused(kind):
    def body(comm):
        model = torch.nn.Linear(2, 2)
        optimizer = kind(torch.optim.SGD(model.parameters()), model.named_parameters(), comm)
        model.weight.data = torch.ones(3, 2)
        with pytest.raises(pycoll.InvalidArgument, match="'weight' has changed its shape"):
            optimizer.step()

    loopback.run(2, body)


def test_weights_that_are_replaced_in_five_rounds_cause_one_warning(caplog):
    def body(comm):
        run, counts = Run(comm, KINDS["diloco"]), []
        for seed in range(1, 8):
            run.load(draw(10 * seed + comm.rank))
            run.train(4)
            comm.barrier()
            counts.append(caplog.text.count("replaced or frozen in 5 rounds"))
            comm.barrier()
        return counts

    assert loopback.run(2, body)[0] == [0, 0, 0, 0, 1, 1, 1]

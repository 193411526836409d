"""Ranks never come to train different models in silence."""

import copy
import warnings
from functools import partial

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
from support.launch import (  # noqa: E402
    run_group,
)
from torch import nn  # noqa: E402

import pycoll  # noqa: E402
from pycoll import DiLoCo, DistributedOptimizer, PSOptimizer, ShardedOptimizer, SparseLoCo, loopback  # noqa: E402
from pycoll.gossip import GossipOptimizer  # noqa: E402
from pycoll.training.state.checksums import _checksum  # noqa: E402

ERROR_RESET = partial(DistributedOptimizer, error_reset=True)


def make(comm, wrap=DistributedOptimizer, inner=torch.optim.SGD):
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
    return model, wrap(inner(model.parameters(), lr=1e-3), model.named_parameters(), comm)


def backward(comm, model, step):
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(10 * step + comm.rank))
    (model(x) - x).square().mean().backward()


def train(comm, model, optimizer, steps, between=lambda: None):
    for step in range(steps):
        optimizer.zero_grad()
        backward(comm, model, step)
        between()
        optimizer.step()


def ranks_agree(comm, model):
    first, *others = comm.allgather_object(nn.utils.parameters_to_vector(model.parameters()).detach())
    return all(torch.equal(first, other) for other in others)


def said(action):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        action()
    return [str(each.message) for each in caught if each.category is RuntimeWarning]


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64])
def test_every_bit_changes_the_checksum(dtype):
    tensor = torch.randn(3, 2, dtype=dtype)
    sums = {int(_checksum(tensor.T))}
    for bit in range(8 * tensor.nbytes):
        changed = tensor.clone()
        changed.view(-1).view(torch.uint8)[bit // 8] ^= 1 << bit % 8
        assert int(_checksum(changed.T)) not in sums


def shared_copy_of_second_weight(model, optimizer):
    """Returns the global parameters of an optimizer with local steps, or else the weight itself."""
    if not hasattr(optimizer, "_fragments"):
        return model[1].weight
    return optimizer._fragments[0].shared.data[sum(each.numel() for each in model[0].parameters()) :]


@pytest.mark.slow
@pytest.mark.parametrize(
    "wrap", [DistributedOptimizer, ERROR_RESET, SparseLoCo, partial(DiLoCo, sync_every=20, delay=3)]
)
def test_rounding_is_repaired_and_a_larger_difference_is_named(wrap):
    def body(comm):
        model, optimizer = make(comm, wrap)
        train(comm, model, optimizer, 37)
        shared = shared_copy_of_second_weight(model, optimizer)
        shared.data.view(-1).view(torch.int32)[5] ^= (comm.rank == 1) << 4
        train(comm, model, optimizer, 70)
        assert len(set(comm.allgather_object(shared.data.numpy().tobytes()))) == 1
        shared.data.view(-1)[5] += 0.01 * (comm.rank == 1)
        with pytest.raises(pycoll.MismatchError, match=r"'1\.weight' on rank 1 differs from that on the other 2"):
            train(comm, model, optimizer, 110)
        optimizer.close()

    run_group(3, body)


@pytest.mark.parametrize(
    "wrap, steps", [(DistributedOptimizer, 0), (ERROR_RESET, 0), (ShardedOptimizer, 0), (ShardedOptimizer, 3)]
)
def test_weights_that_one_rank_loads_are_refused_at_once(wrap, steps):
    def body(comm):
        model, optimizer = make(comm, wrap)
        train(comm, model, optimizer, steps)
        if comm.rank == 0:
            nn.init.normal_(model[0].weight)
        with pytest.raises(pycoll.MismatchError, match=r"have diverged: '0\.weight' on rank 1"):
            train(comm, model, optimizer, 1)

    run_group(2, body)


def test_the_setting_turns_the_check_off(monkeypatch):
    monkeypatch.setenv("PYCOLL_REPLICA_CHECK", "off")

    def body(comm):
        model, optimizer = make(comm)
        model[0].weight.data[0, 0] += comm.rank
        train(comm, model, optimizer, 40)
        assert not ranks_agree(comm, model)

    run_group(2, body)


def test_weights_that_one_rank_loads_into_a_local_optimizer_are_no_divergence():
    def body(comm):
        model, optimizer = make(comm, partial(DiLoCo, sync_every=32))
        for _ in range(2):
            if comm.rank == 0:
                nn.init.normal_(model[0].weight)
            assert not said(partial(train, comm, model, optimizer, 70))

    run_group(2, body)


@pytest.mark.parametrize("wrap", [DistributedOptimizer, ShardedOptimizer, partial(DistributedOptimizer, codec="int8")])
def test_an_assigned_gradient_is_refused_unless_it_cancels_the_step(wrap):
    def run(comm):
        model, optimizer = make(comm, wrap)
        weight = model[0].weight
        for cancel in (None, torch.zeros(8, 8)):
            train(comm, model, optimizer, 2, partial(setattr, weight, "grad", cancel))
        assert ranks_agree(comm, model)
        with pytest.raises(pycoll.Error, match=r"synchronize\(\) before changing them"):
            train(comm, model, optimizer, 1, lambda: setattr(weight, "grad", torch.rand(8, 8)))
        optimizer.zero_grad()

    loopback.run(2, run, timeout=60)


def test_a_hook_that_steps_in_the_backward_pass_is_refused():
    def run(comm):
        model = nn.Linear(8, 8, bias=False)
        model.weight.register_post_accumulate_grad_hook(lambda parameter: setattr(parameter, "grad", None))
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters()), model.named_parameters(), comm)
        with pytest.raises(pycoll.Error, match="another hook has consumed the gradient of 'weight'"):
            train(comm, model, optimizer, 1)

    loopback.run(2, run, timeout=60)


def test_a_wrapper_that_is_passed_by_says_so_but_not_one_that_accumulates():
    def body(comm):
        for wrap in DistributedOptimizer, ERROR_RESET, SparseLoCo, GossipOptimizer, PSOptimizer:
            model, optimizer = make(comm, wrap)

            def accumulate(model=model, optimizer=optimizer):
                with optimizer.no_sync():
                    for step in range(20):
                        backward(comm, model, step)
                optimizer.step()

            def pass_by(model=model, optimizer=optimizer, plain=torch.optim.SGD(model.parameters(), 0.01)):
                for step in range(40):
                    optimizer.zero_grad()
                    backward(comm, model, step)
                    with optimizer.no_sync():
                        plain.step()

            assert not said(accumulate)
            with pytest.raises(pycoll.Error, match=r"step\(\) was not called in 16 backward passes"):
                pass_by()
            optimizer.zero_grad()
            optimizer.close()

    run_group(2, body)


class Around(torch.optim.Optimizer):
    """It shares the groups of another optimizer, as LARC and Lookahead do."""

    def __init__(self, parameters, lr):
        inner = self.inner = torch.optim.Adagrad(parameters, lr)
        self.param_groups, self.state, self.defaults = inner.param_groups, inner.state, inner.defaults
        self.zero_grad, self.state_dict, self.load_state_dict = inner.zero_grad, inner.state_dict, inner.load_state_dict

    def step(self):
        self.inner.step()


def test_an_optimizer_around_another_takes_the_same_steps_on_all_ranks():
    def body(comm):
        model, optimizer = make(comm, inner=lambda parameters, lr: Around(parameters, lr * (1 + comm.rank)))
        for rate in (None, 0.1):
            optimizer.param_groups[0]["lr"] = rate or optimizer.param_groups[0]["lr"]
            train(comm, model, optimizer, 3)
            assert ranks_agree(comm, model)

    run_group(2, body)


@pytest.mark.slow
def test_torch_compile_traces_the_wrapped_step_alone():
    def body(comm):
        for wrap in ERROR_RESET, DistributedOptimizer, SparseLoCo, ShardedOptimizer, PSOptimizer:
            torch.compiler.reset()
            graphs, models = [], []
            for is_compiled in (False, True):
                torch.manual_seed(0)
                model, optimizer = make(comm, wrap)
                step = optimizer.step
                if is_compiled:
                    step = torch.compile(step, backend=lambda graph, _, to=graphs: to.append(graph) or graph.forward)
                for i in range(10):
                    optimizer.zero_grad()
                    backward(comm, model, i)
                    step()
                optimizer.close()
                models.append(copy.deepcopy(model.state_dict()))
            torch.testing.assert_close(*models, atol=1e-5, rtol=0)
            assert bool(graphs) == (wrap not in (ShardedOptimizer, PSOptimizer)), wrap

    run_group(2, body, timeout=300, op_timeout=200)

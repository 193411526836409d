"""DistributedOptimizer(error_reset=True): against a reference in one process, and with what scripts do around it."""

import copy
import os
import signal
import warnings
from contextlib import closing

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
from support.launch import (  # noqa: E402
    run_group,
)
from torch import nn  # noqa: E402
from torch.nn.modules.module import _global_forward_pre_hooks  # noqa: E402

import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402
from pycoll.codec import decode, encode  # noqa: E402


def numbers(seed, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


class Net(nn.Module):
    """The large matrix is swapped in chunks, and the scalar has no rows."""

    def __init__(self, width=24):
        super().__init__()
        self.first, self.last = nn.Parameter(numbers(1, width, 30) / 5), nn.Parameter(numbers(2, 3, width) / width)
        self.bias, self.gain = nn.Parameter(torch.zeros(width)), nn.Parameter(torch.tensor(1.0))

    def forward(self, rank, step):
        x = numbers(1000 * rank + step, 8, 30)
        return (self.gain * (x @ self.first.T + self.bias).tanh() @ self.last.T - x[:, :3]).square().mean()


def adam(parameters):
    """With a small eps all steps would be nearly equal, and rounding would decide which are the largest."""
    return torch.optim.AdamW(parameters, 0.01, eps=0.1)


def make(comm, inner=adam, width=24, **options):
    model = Net(width)
    optimizer = inner(model.parameters())
    return model, pycoll.DistributedOptimizer(optimizer, model.named_parameters(), comm, error_reset=True, **options)


def train(rank, model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        model(rank, step).backward()
        optimizer.step()


def flat(tensors):
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def reference(ranks, steps, codec, width):
    """Each rank has a whole model of its own. A quarter of the rows travels in a step, and arrives in the next."""
    models, shared, sent = [Net(width) for _ in range(ranks)], Net(width), None
    optimizers = [torch.optim.AdamW(model.parameters(), 0.013, eps=0.1, weight_decay=0.01 / 1.3) for model in models]

    def quarter(model, step):
        rows = [torch.atleast_1d(parameter.data) for parameter in model.parameters()]
        return [each[len(each) * (step % 4) // 4 : len(each) * (step % 4 + 1) // 4] for each in rows]

    def add(model, step, values):
        parts = quarter(model, step)
        for part, more in zip(parts, values.split([part.numel() for part in parts]), strict=True):
            part += more.view(part.shape)

    for step in range(steps):
        for rank, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            optimizer.zero_grad()
            model(rank, step).backward()
            if sent:
                add(model, step, sum(sent) / ranks - sent[rank])
            optimizer.step()
        if sent:
            add(shared, step, sum(sent) / ranks)
        owed = [flat(quarter(model, step + 1)) - flat(quarter(shared, step + 1)) for model in models]
        sent = [torch.as_tensor(decode(encode(each, codec))) for each in owed]
    return flat(shared.parameters())


@pytest.mark.parametrize(
    ("ranks", "width", "steps", "codec", "of_fragment"),
    [(2, 24, 9, None, "tiles:0.54"), (3, 24, 9, "tiles:0.05+fp32", "tiles:0.2+fp32"), (2, 1200, 6, "f32", "f32")],
)
def test_it_is_the_reference_and_all_ranks_have_its_model_after_every_step(ranks, width, steps, codec, of_fragment):
    def run(comm):
        model, optimizer = make(comm, width=width, codec=codec)
        course = []
        for step in range(steps):
            train(comm.rank, model, optimizer, [step])
            course.append(flat(model.parameters()))
        optimizer.close()
        return torch.stack(course)

    first, *others = loopback.run(ranks, run, timeout=60)
    assert all(torch.equal(first, other) for other in others)
    wanted = reference(ranks, steps, of_fragment, width)
    # A step is a tenth of the way. Rounding can at most swap two entries at the threshold, which is far less.
    assert (first[-1] - wanted).norm() < 0.02 * (wanted - flat(Net(width).parameters())).norm()


@pytest.mark.parametrize("ranks", [2, 3, 4])
def test_the_default_sends_fifty_times_fewer_bytes_and_keeps_six_for_each_parameter(ranks):
    def run(comm):
        model, optimizer = make(comm, width=2048)
        train(comm.rank, model, optimizer, range(9))
        reset = optimizer._strategy.reset
        reset.wait()
        count = flat(model.parameters()).numel()
        assert 10 * 8 * count * (ranks - 1) / ranks / optimizer.stats()["wire_bytes"] > 50
        assert sum(each.nbytes for each in (*reset.residuals(), *reset._buffers.arrays(0))) < 6.3 * count
        optimizer.close()

    loopback.run(ranks, run, timeout=60)


def with_late_zero_grad(rank, model, optimizer, step):
    loss = model(rank, step)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def without_a_module(rank, model, optimizer, step):
    train(rank, model.forward, optimizer, [step])


def with_an_evaluation(rank, model, optimizer, step):
    train(rank, model, optimizer, [step])
    before = flat(model.parameters())
    if rank == 0:
        model.eval()(0, 0)
        with torch.no_grad():
            model.train()(0, 0)
        assert torch.equal(flat(model.parameters()), before)


def with_accumulation(rank, model, optimizer, step):
    optimizer.zero_grad()
    with optimizer.no_sync():
        (model(rank, step) / 2).backward()
    (model(rank, step) / 2).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1e3)
    optimizer.step()


@pytest.mark.parametrize("loop", [with_late_zero_grad, without_a_module, with_an_evaluation, with_accumulation])
def test_other_loops_take_the_same_steps(loop):
    def run(comm):
        (model, optimizer), (plain, usual) = make(comm), make(comm)
        train(comm.rank, plain, usual, range(7))
        for step in range(7):
            loop(comm.rank, model, optimizer, step)
        torch.testing.assert_close(flat(model.parameters()), flat(plain.parameters()), atol=1e-6, rtol=0)
        optimizer.close(), usual.close()

    hooks = set(_global_forward_pre_hooks)
    loopback.run(2, run, timeout=60)
    assert set(_global_forward_pre_hooks) <= hooks


def test_a_model_that_is_trained_in_eval_mode_gets_its_own_weights():
    def run(comm):
        model, optimizer = make(comm)
        train(comm.rank, model.eval(), optimizer, range(3))
        shared = flat(model.parameters())
        model(comm.rank, 3)
        assert not torch.equal(flat(model.parameters()), shared)
        optimizer.close()
        assert torch.equal(flat(model.parameters()), shared)

    loopback.run(2, run, timeout=60)


@pytest.mark.parametrize("has_begun", [False, True])
def test_loaded_weights_get_nothing_of_the_former_training(has_begun):
    def run(comm):
        model, optimizer = make(comm)
        train(comm.rank, model, optimizer, range(3))
        if has_begun:
            model(comm.rank, 3)
        model.load_state_dict({name: numbers(7, *each.shape) for name, each in model.state_dict().items()})
        loaded, optimizer.param_groups[0]["lr"] = flat(model.parameters()), 0.0
        train(comm.rank, model, optimizer, range(6))
        assert torch.equal(flat(model.parameters()), loaded)
        optimizer.close()

    loopback.run(2, run, timeout=60)


def test_an_idle_row_stays_and_a_decaying_one_follows_its_rate():
    def run(comm):
        table, decaying = nn.Embedding(8, 64, _weight=numbers(0, 8, 64)), nn.Parameter(torch.ones(8, 64))
        groups = [{"params": [table.weight], "weight_decay": 0}, {"params": [decaying], "weight_decay": 0.1}]
        optimizer = pycoll.DistributedOptimizer(adam(groups), None, comm, error_reset=True)
        for step in range(200):
            optimizer.zero_grad()
            ((table(torch.arange(7)) - numbers(step + comm.rank, 7, 64)).square().sum() + 0 * decaying.sum()).backward()
            optimizer.step()
        optimizer.close()
        assert [(group["lr"], group["weight_decay"]) for group in optimizer.param_groups] == [(0.01, 0), (0.01, 0.1)]
        assert torch.equal(table.weight[7], numbers(0, 8, 64)[7])
        # The shared weights lag by what is unsent. A decay multiplied by the gain of 1.3 would end 0.048 lower.
        assert float(decaying.detach().mean()) == pytest.approx(0.999**200, abs=0.015)

    loopback.run(2, run, timeout=60)


def test_an_overflow_on_one_rank_skips_the_step_on_all():
    def body(comm):
        (model, optimizer), (plain, usual) = make(comm), make(comm)
        scaler = torch.amp.GradScaler("cpu", init_scale=1024)
        train(comm.rank, plain, usual, [0, 1, 3, 4, 5, 6])
        for step in range(7):
            optimizer.zero_grad()
            factor = torch.inf if (comm.rank, step) == (1, 2) else 1
            scaler.scale(factor * model(comm.rank, step)).backward()
            scaler.step(optimizer)
            scaler.update()
            assert torch.equal(*comm.allgather_object(flat(model.parameters())))
        assert scaler.get_scale() == 512
        torch.testing.assert_close(flat(model.parameters()), flat(plain.parameters()), atol=1e-6, rtol=0)

    run_group(2, body)


def test_a_script_that_skips_by_the_clipped_norm_skips_on_all_ranks():
    def run(comm):
        (model, optimizer), (plain, usual) = make(comm), make(comm)
        train(comm.rank, plain, usual, [0, 1, 3, 4])
        for step in range(5):
            optimizer.zero_grad()
            ((torch.nan if (comm.rank, step) == (1, 2) else 1) * model(comm.rank, step)).backward()
            own = flat(parameter.grad for parameter in model.parameters()).norm()
            norm = optimizer.clip_grad_norm_(1e3)
            torch.testing.assert_close(norm, sum(comm.allgather_object(own)) / 2, equal_nan=True)
            if norm.isfinite():
                optimizer.step()
            else:
                with pytest.raises(RuntimeError, match="norm of nan"):
                    optimizer.clip_grad_norm_(1e3, error_if_nonfinite=True)
        assert torch.equal(flat(model.parameters()), flat(plain.parameters()))
        optimizer.close(), usual.close()

    loopback.run(2, run, timeout=60)


def test_a_rank_without_gradients_can_clip():
    def run(comm):
        model = nn.Linear(4, 4, bias=False, dtype=torch.bfloat16)
        optimizer = pycoll.DistributedOptimizer(adam(model.parameters()), None, comm, error_reset=True)
        if comm.rank == 0:
            model(torch.ones(4, dtype=torch.bfloat16)).sum().backward()
        assert optimizer.clip_grad_norm_(1.0) == (4 + 0) / 2
        optimizer.close()

    loopback.run(2, run, timeout=60)


@pytest.mark.parametrize("how", ["own", "full", "snapshot"])
def test_a_checkpoint_resumes_bit_for_bit(how, tmp_path):
    def run(comm):
        (model, optimizer), (again, resumed) = make(comm), make(comm)
        train(comm.rank, model, optimizer, range(5))
        if how == "snapshot":
            with closing(pycoll.Snapshot(model, optimizer, directory=tmp_path, comm=comm)) as snapshot:
                snapshot.save(5)
            with closing(pycoll.Snapshot(again, resumed, directory=tmp_path, comm=comm)) as snapshot:
                assert snapshot.load() == 5
        else:
            state = optimizer.state_dict() if how == "own" else comm.broadcast_object(optimizer.full_state_dict())
            resumed.load_state_dict(copy.deepcopy(state))
            again.load_state_dict(model.state_dict())
        train(comm.rank, model, optimizer, range(5, 11))
        train(comm.rank, again, resumed, range(5, 11))
        assert torch.equal(flat(again.parameters()), flat(model.parameters()))

    run_group(2, run)


def test_other_ranks_take_over_the_mean_residual_and_other_optimizers_warn():
    def save(comm):
        model, optimizer = make(comm)
        train(comm.rank, model, optimizer, range(5))
        result = optimizer.full_state_dict(), flat(optimizer.residuals())
        optimizer.close()
        return result

    def load(comm):
        model, optimizer = make(comm)
        optimizer.load_state_dict(copy.deepcopy(states[0]))
        residual = flat(optimizer.residuals())
        train(comm.rank, model, optimizer, range(2))
        optimizer.close()
        return residual

    states, residuals = zip(*loopback.run(3, save, timeout=60), strict=True)
    torch.testing.assert_close(sum(loopback.run(2, load, timeout=60)) / 2, sum(residuals) / 3)

    def load_dense(comm):
        with pytest.warns(RuntimeWarning, match="drops the changes that the ranks had not sent"):
            pycoll.DistributedOptimizer(adam(Net().parameters()), None, comm).load_state_dict(states[0])

    loopback.run(1, load_dense, timeout=60)


def test_survivors_continue_with_one_model():
    def body(comm):
        warnings.simplefilter("error", RuntimeWarning)
        model, optimizer = make(comm, on_failure="continue")
        first = float(model.eval()(0, 0).detach())
        for step in range(70):
            if (comm.rank, step) == (1, 6):
                os.kill(os.getpid(), signal.SIGKILL)
            train(comm.rank, model.train(), optimizer, [step])
        assert optimizer.members == [0, 2] and float(model.eval()(0, 0).detach()) < first / 2
        print("weights", flat(model.parameters()).tolist())

    first, second = run_group(3, body, killed={1})
    assert first[first.index("weights") :] == second[second.index("weights") :]


class ScheduleFree(torch.optim.SGD):
    eval = train = print


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"codec": "powersgd:2"}, "except PowerSGD"),
        ({"codec": pycoll.Compression("int8")}, "wants one of pycoll.codec"),
        ({"inner": ScheduleFree}, r"ScheduleFree.eval\(\) would give each rank other weights"),
        ({"inner": lambda each: adam([setattr(p, "data", p.double()) or p for p in each])}, "'first' is torch.float64"),
    ],
)
def test_what_it_cannot_do_is_refused_at_once(options, cause):
    def run(comm):
        with pytest.raises(pycoll.InvalidArgument, match=cause):
            make(comm, **options)

    loopback.run(2, run, timeout=60)

"""Training with "lowrank". test_front_ends.py and test_training_table.py have it in their loops too."""

import os
import signal
from pathlib import Path

import pytest
from support.launch import run_group, run_ranks
from support.sum_order import regrouped

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
from torch import nn  # noqa: E402

import pycoll  # noqa: E402
import pycoll.torch  # noqa: E402
from pycoll import loopback  # noqa: E402
from pycoll.codec.low_rank import LowRankRun  # noqa: E402

CODEC = "lowrank:0.5"


def layers():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(128, 128, bias=False) for _ in range(4)))


def wrap(comm, net, **options):
    inner = torch.optim.SGD(net.parameters(), 0.1)
    return pycoll.DistributedOptimizer(inner, net.named_parameters(), comm, 65536, CODEC, **options)


def hooked(net, **options):
    model = nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.06, broadcast_buffers=False)
    state = pycoll.torch.state(CODEC, named_parameters=net.named_parameters(), **options)
    model.register_comm_hook(state, pycoll.torch.compress_hook)
    return model, state


def loss_of(model, rank, step):
    return model(torch.randn(2, 128, generator=torch.Generator().manual_seed(10 * step + rank))).square().mean()


def weights(net):
    return nn.utils.parameters_to_vector(net.parameters()).detach()


@pytest.mark.parametrize("kind", ["wrapper", "hook"])
def test_long_factors_start_in_the_backward_pass_and_that_changes_no_bit(tmp_path, kind):
    def body(comm):
        comm, results = regrouped(comm, tmp_path / "group", nodes="01"), []
        send_long, sent = LowRankRun.send_long, set()
        LowRankRun.send_long = lambda run, *given: (sent.add(run), send_long(run, *given))
        for is_early in True, False:
            # Only one rank finds its short factors in time.
            LowRankRun.has_short = lambda run, is_early=is_early: is_early and comm.rank == 0
            net, seen = layers(), []
            model = hooked(net)[0] if kind == "hook" else net
            optimizer = torch.optim.SGD(net.parameters(), 0.1) if kind == "hook" else wrap(comm, net)
            net[0].weight.register_hook(lambda _, seen=seen: seen.append(len(sent)))
            for step in range(3):
                sent.clear()
                optimizer.zero_grad()
                loss_of(model, comm.rank, step).backward()
                optimizer.step()
            assert seen[-1] == (2 if is_early and comm.rank == 0 else 0)
            results.append(weights(net))
        assert all(each.equal(results[1]) for each in comm.allgather_object(results[0]))

    run_group(2, body, backend="gloo")


def test_a_backward_pass_waits_for_no_other_rank(tmp_path):
    def body(comm):
        comm, net = regrouped(comm, tmp_path / "group", nodes="01"), layers()
        optimizer = wrap(comm, net)
        for step in range(3):
            optimizer.zero_grad()
            # Rank 1 leaves out the last layer, and so starts all its buckets in step().
            loss_of(net[: 4 - comm.rank], comm.rank, step).backward()
            comm.barrier(timeout=20)
            optimizer.step()
        assert torch.equal(*comm.allgather_object(weights(net)))

    run_group(2, body)


@pytest.mark.parametrize("kind", ["wrapper", "hook"])
def test_survivors_continue(kind):
    def body(comm):
        net = layers()
        model, state = hooked(net, on_failure="continue") if kind == "hook" else (net, None)
        optimizer = torch.optim.SGD(net.parameters(), 0.1) if state else wrap(comm, net, on_failure="continue")
        before = float(loss_of(net, 0, 0).detach())
        for step in range(6):
            if (comm.rank, step) == (2, 3):
                net[1].weight.register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
            optimizer.zero_grad()
            loss_of(model, comm.rank, 0).backward()
            optimizer.step()
        assert loss_of(net, 0, 0) < before
        print(weights(net).double().sum().item(), flush=True)
        os._exit(0)  # The groups that have lost a rank cannot close.

    first, second = (text.splitlines()[-1] for text in run_group(3, body, killed=[2], backend="gloo"))
    assert first == second


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_rows_that_were_never_used_stay(dtype):
    def run(comm):
        tables = nn.ParameterList([torch.ones(500, 64, dtype=dtype), torch.ones(100, 64, 2, 2, dtype=dtype)])
        tables[1].data = tables[1].data.contiguous(memory_format=torch.channels_last)
        optimizer = wrap(comm, tables)
        for step in range(4):
            before, rows = [table.detach().clone() for table in tables], slice(20 * step, 20 * step + 10 + comm.rank)
            optimizer.zero_grad()
            sum(table[rows].square().sum() for table in tables).backward()
            optimizer.step()
            for table, old in zip(tables, before, strict=True):
                changed = set((table != old).flatten(1).any(1).nonzero().flatten().tolist())
                used = [set(range(20 * each, 20 * each + 11)) for each in range(step + 1)]
                assert used[-1] <= changed <= set().union(*used)
        optimizer.close()

    loopback.run(2, run)


MASKS = {
    "half": lambda: torch.rand(128, 128) < 0.5,
    "diagonal": lambda: torch.eye(128) == 0,
    "one weight": lambda: torch.arange(128 * 128).view(128, 128) != 777,
    "rows": lambda: (torch.arange(128)[:, None] > 3).expand(128, 128),
}


@pytest.mark.parametrize("mask", MASKS)
@pytest.mark.parametrize(("start", "is_zero_at_first"), [(0, False), (0, True), (3, False)])
@pytest.mark.parametrize("ranks", [2, 3])
def test_masked_weights_stay_zero(mask, start, is_zero_at_first, ranks):
    torch.manual_seed(0)
    kept, first = MASKS[mask](), torch.rand(2, 128, 128) + 1

    def run(comm):
        masked, plain = weights = nn.ParameterList([first[0] * (not is_zero_at_first), first[1].clone()])
        optimizer = pycoll.DistributedOptimizer(torch.optim.SGD(weights, 0.1), None, comm, codec=CODEC)
        numbers = torch.Generator().manual_seed(comm.rank)
        for step in range(6):
            if step == start:
                masked.data *= kept
            masked.grad = torch.rand(128, 128, generator=numbers) * (kept if step >= start else 1)
            plain.grad = torch.rand(128, 128, generator=numbers)
            optimizer.step()
            assert step < start or not masked[~kept].any()
        assert torch.linalg.matrix_rank(plain.grad) <= 10
        assert is_zero_at_first or (torch.linalg.matrix_rank(masked.grad) <= 10) == (mask == "rows")
        optimizer.close()

    loopback.run(ranks, run)


def test_weights_that_begin_at_zero_follow_their_small_gradients():
    torch.manual_seed(0)
    is_small, steps = torch.rand(128, 128) < 0.5, 40

    def run(comm):
        weights = nn.Parameter(torch.zeros(128, 128))
        optimizer = pycoll.DistributedOptimizer(torch.optim.SGD([weights], 1.0), None, comm, codec=CODEC)
        numbers = torch.Generator().manual_seed(comm.rank)
        for _ in range(steps):
            weights.grad = torch.randn(128, 128, generator=numbers).masked_fill_(is_small, 0.1)
            optimizer.step()
        assert weights[is_small].all() and weights[is_small].mean().item() == pytest.approx(-0.1 * steps, rel=0.25)
        optimizer.close()

    loopback.run(2, run)


def test_weights_that_begin_at_zero_resume_exactly():
    def run(comm, restarts_at):
        weights = nn.Parameter(torch.zeros(128, 128))

        def wrap():
            return pycoll.DistributedOptimizer(torch.optim.SGD([weights], 1.0), None, comm, codec=CODEC)

        optimizer, numbers = wrap(), torch.Generator().manual_seed(comm.rank)
        for step in range(6):
            if step == restarts_at:
                saved = optimizer.state_dict()
                optimizer.close()
                optimizer = wrap()
                optimizer.load_state_dict(saved)
            weights.grad = torch.randn(128, 128, generator=numbers)
            optimizer.step()
        optimizer.close()
        return weights.detach()

    whole, *resumed = (loopback.run(2, lambda comm, at=at: run(comm, at))[0] for at in (None, 1, 3))
    assert all(each.equal(whole) for each in resumed)


@pytest.mark.parametrize(("codec", "is_rounded"), [("lowrank:0.5", False), ("lowrank:0.25", True)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_below_half_a_bit_vectors_take_a_byte_whatever_their_neighbours_sizes(codec, is_rounded, dtype):
    def run(comm):
        sizes = 1e-4, 1e2, 1.0
        vectors = nn.ParameterList(torch.zeros(count, dtype=dtype) for count in (40, 40, 20_000, 8))
        optimizer = pycoll.DistributedOptimizer(torch.optim.SGD(vectors, 0.1), None, comm, codec=codec)
        numbers = torch.Generator().manual_seed(0)
        wanted = [
            (size * torch.randn(len(x), generator=numbers)).to(dtype)
            for x, size in zip(vectors[:3], sizes, strict=True)
        ]
        for vector, gradient in zip(vectors, wanted, strict=False):
            vector.grad = gradient.clone()
        optimizer.step()
        for vector, gradient in zip(vectors, wanted, strict=False):
            assert (vector.grad - gradient).norm() <= 0.1 * is_rounded * gradient.norm()
        assert vectors[-1].grad is None and (optimizer.stats()["wire_bytes"] < 23_000) == is_rounded

    with pytest.warns(UserWarning, match="compresses no parameter"):
        loopback.run(2, run)


@pytest.mark.parametrize(
    "make",
    [
        pycoll.ShardedOptimizer,
        pycoll.LocalSGD,
        pycoll.SparseLoCo,
        pycoll.PSOptimizer,
        lambda *given, **named: pycoll.DistributedOptimizer(*given, **named, error_reset=True),
    ],
)
def test_other_optimizers_refuse_it(make):
    def run(comm):
        net = layers()
        with pytest.raises(pycoll.InvalidArgument, match=r'PowerSGD.* such as "(int8|tiles:0.06)"'):
            make(torch.optim.SGD(net.parameters(), 0.1), net.named_parameters(), comm, codec=CODEC)

    loopback.run(2, run)


@pytest.mark.extended
def test_ranks_with_different_processors_keep_equal_weights():
    run = run_ranks(Path(__file__).parents[2] / "workers" / "unequal_processors.py", 3, timeout=300)
    assert run.ok, run


def held_out_loss(task, codec):
    """Of 150 steps with AdamW on two ranks."""

    def run(comm):
        model, loss_of, rate = task()
        inner = torch.optim.AdamW(model.parameters(), rate, fused=True)
        optimizer = pycoll.DistributedOptimizer(inner, model.named_parameters(), comm, codec=codec)
        numbers = torch.Generator().manual_seed(comm.rank)
        for step in range(150):
            inner.param_groups[0]["lr"] = rate * (1 - step / 150)
            optimizer.zero_grad()
            loss_of(128, numbers).backward()
            optimizer.step()
        optimizer.close()
        return loss_of(4000, numbers).item()

    return loopback.run(2, run)[0]


def recommender():
    numbers = torch.Generator().manual_seed(0)
    tastes, traits = torch.randn(2, 300, 4, generator=numbers) / 4**0.25
    users, items = tables = nn.ParameterList(torch.randn(300, 64, generator=numbers) / 10 for _ in "ui")

    def loss_of(count, numbers):
        user, item = torch.randint(300, (2, count), generator=numbers)
        rating = (tastes[user] * traits[item]).sum(1) + 0.5 * torch.randn(count, generator=numbers)
        return ((users[user] * items[item]).sum(1) - rating).square().mean()

    return tables, loss_of, 0.02


def uneven_inputs():
    numbers, units = torch.Generator().manual_seed(0), torch.tensor([1000.0] * 4 + [1.0] * 124)
    first, (last, truth) = torch.randn(128, 128, generator=numbers) / 20, torch.randn(2, 128, generator=numbers) / 11
    weights = nn.ParameterList([first / units, last])

    def loss_of(count, numbers):
        x = torch.randn(count, 128, generator=numbers)
        wanted = x @ truth + 0.5 * torch.randn(count, generator=numbers)
        return (nn.functional.gelu((x * units) @ weights[0].T) @ weights[1] - wanted).square().mean()

    return weights, loss_of, 1e-3


@pytest.mark.parametrize("task", [recommender, uneven_inputs])
def test_it_trains_what_two_bits_train(task):
    assert held_out_loss(task, CODEC) < 1.25 * held_out_loss(task, "elias:2") < 0.75


SAMPLES = {rule: Path(__file__).parents[2] / "released" / f"lowrank-{rule}" / "optimizer.pt" for rule in (1, 2)}


def steps_from(state, steps):
    """The state, and the last gradient."""

    def run(comm):
        weight = nn.Parameter(torch.ones(64, 96))
        optimizer = wrap(comm, nn.ParameterList([weight]))
        if state:
            optimizer.load_state_dict(state)
        for step in steps:
            weight.grad = torch.randn(64, 96, generator=torch.Generator().manual_seed(10 * step + comm.rank))
            optimizer.step()
        return optimizer.full_state_dict(), weight.grad

    return loopback.run(2, run)[0]


@pytest.mark.parametrize(("rule", "share"), [(1, 0.6), (2, 0.1)])  # Measured: 0.46 and 0, and 1.1 without the state.
def test_a_stored_sample_goes_on_from_its_residual_and_factors_by_todays_rule(rule, share):
    saved = torch.load(SAMPLES[rule], weights_only=False)
    (_, resumed), (_, fresh) = (steps_from(state, [2]) for state in (saved["state"], None))
    assert (resumed - saved["next"]).norm() < share * saved["next"].norm() < (fresh - saved["next"]).norm()
    assert saved["codec"] == pycoll.codec.parse(CODEC)
    for entry in {"version": 2, "feed": 1.0, "low_rank": 1}, {"version": 3}:
        for own in saved["state"]["pycoll_ranks"]:
            own["pycoll"]["feedback"] = entry
        assert steps_from(saved["state"], [2])[1].equal(resumed)

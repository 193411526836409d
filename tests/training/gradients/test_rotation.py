"""Below two bits, gradients are rotated before they are encoded."""

import copy
import io
import os
import signal
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, and forked ranks would each do so again.
from support.launch import run_group  # noqa: E402
from support.sum_order import regrouped  # noqa: E402

import pycoll  # noqa: E402
from pycoll import _core, loopback  # noqa: E402
from pycoll.training.gradients.rotation import Rotation, first_sketch  # noqa: E402

SAMPLE = Path(__file__).parents[2] / "released" / "rotation-1" / "rotation.npz"
SHAPES = [(200, 96), (16, 700), (700, 3), (5, 301), (33, 33), (4100, 17)]


def normal(seed, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def gradient(rank, step, shape):
    """Three directions that all ranks and steps have in common, and a little noise."""
    rows, columns = shape[0], int(np.prod(shape[1:]))
    seed = 10 + 1000 * rank + step
    mixed = normal(1, rows, 3) @ normal(seed, 3, 3) @ normal(2, 3, columns)
    return (mixed + 0.05 * normal(seed, rows, columns)).view(shape)


def learnt(x):
    rotation = Rotation(first_sketch(x), len(x), x.device)
    return Rotation(rotation.next_sketch(x), len(x), x.device)


def make(comm, shape=(200, 96), codec="elias:1", dtype=torch.float32, start=1.0, **options):
    weights = torch.nn.Parameter(torch.zeros(shape, dtype=dtype) + start)
    how = pycoll.Compression(codec, intra_node=comm.node_size == comm.size, dense_below=0)
    return weights, pycoll.DistributedOptimizer(torch.optim.SGD([weights], 1e-3), None, comm, codec=how, **options)


def walk(comm, weights, optimizer, steps, mask=1):
    """The squared error of the last mean, as a share of the exact mean's square."""
    for step in steps:
        optimizer.zero_grad()
        (weights * gradient(comm.rank, step, weights.shape) * mask).sum().backward()
        optimizer.step()
    exact = sum(gradient(rank, step, weights.shape) for rank in range(comm.size)) * mask / comm.size
    return float((weights.grad - exact).square().sum() / exact.square().sum())


def are_equal(comm, x):
    return len(set(comm.allgather_object(x.detach().float().contiguous().numpy().tobytes()))) == 1


@pytest.fixture
def instruction_sets():
    """Selects each one that this processor has."""
    before = _core.simd()

    def each():
        for name in ("scalar", "neon", "avx2", "avx512"):
            try:
                _core.select_simd(name)
            except pycoll.InvalidArgument:
                continue
            yield name

    yield each()
    _core.select_simd(before)


@pytest.mark.parametrize("is_transposed", [False, True])
@pytest.mark.parametrize(
    ("rows", "inner", "columns"), [(1, 1, 1), (7, 16, 63), (16, 700, 45), (9, 1100, 16), (3, 0, 5)]
)
def test_a_product_adds_its_terms_in_order(instruction_sets, rows, inner, columns, is_transposed):
    start, a, b = normal(0, rows, columns).numpy(), normal(1, rows, inner).numpy(), normal(2, inner, columns).numpy()
    wanted = start.copy()
    for k in range(inner):
        wanted += a[:, k, None] * b[k]
    for name in instruction_sets:
        out = start.copy()
        _core.add_product(out, a.T.copy() if is_transposed else a, b, is_transposed)
        assert out.tobytes() == wanted.tobytes(), name


def test_a_product_of_other_shapes_is_refused():
    with pytest.raises(pycoll.InvalidArgument, match="factors of 2 x 3 and 4 x 5 for a result of 2 x 5"):
        _core.add_product(*(np.zeros(shape, np.float32) for shape in [(2, 5), (2, 3), (4, 5)]), False)


@pytest.mark.parametrize("shape", SHAPES)
def test_a_rotation_is_orthogonal(shape):
    rotation, x = learnt(gradient(0, 0, shape)), normal(5, *shape)
    rotation.apply_(y := x.clone())
    assert float(y.norm()) == pytest.approx(float(x.norm()), 1e-5) and not torch.allclose(x, y, atol=0.1)
    rotation.undo_(y)
    assert torch.allclose(x, y, atol=1e-4)


def test_a_stored_sketch_gives_the_same_bits_on_every_processor(instruction_sets):
    stored = np.load(SAMPLE)
    for name in instruction_sets:
        x = torch.from_numpy(stored["gradient"])
        assert learnt(x).sketch.tobytes() == stored["sketch"].tobytes(), name
        Rotation(stored["sketch"], len(x), x.device).apply_(x)
        assert x.numpy().tobytes() == stored["rotated"].tobytes(), name


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("shape", [(200, 96), (64, 32, 3, 3)])
def test_one_rotated_bit_has_less_error_than_two_plain_ones(shape, dtype):
    def body(comm):
        errors = []
        for codec in "elias:1", "elias:2":
            weights, optimizer = make(comm, shape, codec, dtype, start=2.0)
            errors.append(walk(comm, weights, optimizer, range(12)))
            assert are_equal(comm, weights.grad)
            optimizer.close()
        assert errors[0] < errors[1] / 10

    loopback.run(3, body)


@pytest.mark.parametrize("nodes", [[0, 1, 2], [0, 0, 0, 0, 1, 1, 1, 1], [0, 0, 1, 2, 2]], ids=str)
@pytest.mark.extended
def test_nothing_is_lost_when_rotations_change(nodes, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "pycoll.training.gradients.feedback_rule._BOUND", 1e6
    )  # These gradients vary enough to be bounded.

    def body(world):
        torch.set_num_threads(1)
        comm = regrouped(world, tmp_path, nodes=nodes)
        weights, optimizer = make(comm)
        walk(comm, weights, optimizer, range(18))
        assert are_equal(comm, weights)
        # The residuals arrive while the gradients fade. If these ended at once, the residuals would be cleared.
        sizes = [0.92 ** max(step - 17, 0) for step in range(150)]
        for step in range(18, 150):
            walk(comm, weights, optimizer, [step], mask=sizes[step])
        total = sum(sizes[i] * gradient(rank, i, weights.shape) for rank in range(comm.size) for i in range(150))
        assert (weights.detach() - (1 - 1e-3 * total / comm.size)).abs().max() < 1e-5
        optimizer.close()

    run_group(len(nodes), body, timeout=120)


@pytest.mark.parametrize(("start", "since"), [(1.0, 0), (1.0, 5), (0.0, 0)])
def test_masked_weights_stay_zero(start, since):
    def body(comm):
        weights, optimizer = make(comm, start=start)
        mask = normal(3, *weights.shape) > 0
        if since:
            walk(comm, weights, optimizer, range(since))
        weights.data *= mask
        walk(comm, weights, optimizer, range(since, 20), mask)
        assert not weights[~mask].any() and (weights[mask] != start).float().mean() > 0.8
        optimizer.close()

    loopback.run(3, body)


def test_rows_and_columns_that_never_have_a_gradient_get_none():
    def body(comm):
        weights, optimizer = make(comm)
        mask = (torch.arange(200) % 3 == 1)[:, None] & (torch.arange(96) >= 20)
        assert walk(comm, weights, optimizer, range(20), mask) < 0.01
        assert (weights[~mask] == 1).all()
        optimizer.close()

    loopback.run(2, body)


def test_weights_that_only_start_at_zero_are_rotated():
    def body(comm):
        weights, optimizer = make(comm, start=0.0)
        assert walk(comm, weights, optimizer, range(12)) < 0.01
        optimizer.close()

    loopback.run(2, body)


@pytest.mark.parametrize("special", [np.inf, np.nan, 1e12])
def test_a_discarded_step_spoils_no_rotation(special):
    def body(comm):
        weights, optimizer = make(comm)
        walk(comm, weights, optimizer, range(8))
        optimizer.zero_grad()
        (weights * normal(4, 200, 96) * (special if comm.rank else 1)).sum().backward()
        optimizer.synchronize()
        assert not weights.grad.abs().max() < 1e6
        assert walk(comm, weights, optimizer, range(9, 35)) < 0.01
        optimizer.close()

    loopback.run(2, body)


def saved(state):
    torch.save(state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()))


@pytest.mark.filterwarnings("ignore:.*residuals")
@pytest.mark.parametrize("loaders", [(0, 1), (0,)])
def test_a_checkpoint_resumes_with_its_rotations(loaders):
    def body(comm):
        weights, optimizer = make(comm)
        walk(comm, weights, optimizer, range(10))
        state, resumed, other = saved(optimizer.state_dict()), *make(comm, start=weights.detach())
        if comm.rank in loaders:
            other.load_state_dict(state)
        other.broadcast_state()
        assert walk(comm, resumed, other, range(10, 11)) < 0.01
        walk(comm, resumed, other, range(11, 20))
        walk(comm, weights, optimizer, range(10, 20))
        assert are_equal(comm, resumed) and resumed.equal(weights) == (len(loaders) == 2)
        optimizer.close(), other.close()

    loopback.run(2, body)


@pytest.mark.parametrize("front_end", ["wrapper", "hook"])
@pytest.mark.parametrize("rows", [None, 7], ids=["the same shape", "another shape"])
def test_a_sketch_of_a_later_release_is_refused(front_end, rows):
    def body(comm):
        weights, keeper = make(comm)
        walk(comm, weights, keeper, range(3))
        state = saved(keeper.state_dict())
        ((name, sketch),) = state["pycoll"]["factors"].items()
        sketch[0, 0] = 2
        state["pycoll"]["factors"][name] = sketch[:rows]
        if front_end == "hook":
            keeper, state = pycoll.torch.state("elias:1", named_parameters=[(name, weights)]), state["pycoll"]
        with pytest.raises(pycoll.InvalidArgument, match=f"rank {comm.rank} the rotation sketch of .* has version 2"):
            keeper.load_state_dict(state)

    run_group(2, body, backend="pycoll")


def test_ranks_with_other_rotations_get_an_error():
    def body(comm):
        weights, optimizer = make(comm)
        walk(comm, weights, optimizer, range(3))
        state = copy.deepcopy(optimizer.state_dict())
        if comm.rank:
            state["pycoll"]["factors"].clear()
        optimizer.load_state_dict(state)
        with pytest.raises(pycoll.MismatchError, match="unequal states"):
            walk(comm, weights, optimizer, range(3, 4))

    loopback.run(2, body)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_hook_rotates(dtype, tmp_path):
    def body(comm):
        dist = torch.distributed
        dist.init_process_group(
            "pycoll", store=dist.FileStore(str(tmp_path / "store"), 2), rank=comm.rank, world_size=2
        )
        torch.manual_seed(0)
        net = torch.nn.Sequential(torch.nn.Linear(96, 200), torch.nn.Linear(200, 64)).to(dtype)
        exact, model = copy.deepcopy(net), torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.02)
        state = pycoll.torch.state(pycoll.Compression("elias:1", intra_node=True))
        model.register_comm_hook(state, pycoll.torch.compress_hook)
        for step in range(12):
            model.zero_grad()
            model(gradient(comm.rank, step, (8, 96)).to(dtype)).square().sum().backward()
        for rank in range(2):
            (exact(gradient(rank, step, (8, 96)).to(dtype)).square().sum() / 2).backward()
        for ours, wanted in zip(net.parameters(), exact.parameters(), strict=True):
            assert are_equal(comm, ours.grad) and (ours.grad - wanted.grad).norm() < 0.1 * wanted.grad.norm()
        dist.destroy_process_group()

    run_group(2, body, timeout=120)


def test_survivors_go_on_with_their_rotations():
    def body(comm):
        weights, optimizer = make(comm, on_failure="continue")
        walk(comm, weights, optimizer, range(8))
        if comm.rank == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        walk(comm, weights, optimizer, range(8, 20))
        exact = (gradient(0, 19, weights.shape) + gradient(1, 19, weights.shape)) / 2
        assert (weights.grad - exact).norm() < 0.1 * exact.norm()
        optimizer.close()

    run_group(3, body, timeout=120, killed={2})

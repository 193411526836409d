"""pycoll.SparseLoCo: against a reference in one process, its checkpoints, and its orthogonalization."""

import copy
from functools import partial

import pytest

torch = pytest.importorskip("torch")
import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402
from pycoll.optim.orthogonal import add_orthogonalized_  # noqa: E402

SHAPES = [torch.Size(shape) for shape in ((40, 6), (50,), (4, 2, 3))]
COUNT, CODEC = sum(shape.numel() for shape in SHAPES), pycoll.TileTopK(0.25, tile=64)


def gradient(rank, step):
    return torch.randn(COUNT, generator=torch.Generator().manual_seed(1000 * rank + step))


def make(comm, inner=torch.optim.SGD, **how):
    model = [torch.nn.Parameter(torch.zeros(shape)) for shape in SHAPES]
    return model, pycoll.SparseLoCo(inner(model, lr=0.125), comm=comm, sync_every=4, codec=CODEC, **how)


def walk(rank, model, optimizer, steps):
    for step in steps:
        for parameter, part in zip(model, gradient(rank, step).split([p.numel() for p in model]), strict=True):
            parameter.grad = part.view(parameter.shape)
        optimizer.step()


def flat(model):
    return torch.nn.utils.parameters_to_vector(model).detach()


class Plain(torch.optim.Optimizer):
    """Steps as SGD does, but gets the gains of Adam."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.data -= self.defaults["lr"] * parameter.grad


def orthogonalized(matrix):
    """By Muon's iteration on the singular values, at the matrix's own norm."""
    u, values, v = torch.linalg.svd(matrix.flatten(1).double(), full_matrices=False)
    even = values / values.norm()
    for _ in range(5):
        even = 3.4445 * even - 4.7750 * even**3 + 2.0315 * even**5
    return (u * (even * values.norm() / even.norm()) @ v).float().view(matrix.shape)


def reference(ranks, steps, decay, gains, delay):
    """Algorithm 1 of the paper, with the outer step's two additions. Returns the ranks' parameters."""
    of_mean, of_orthogonal, of_vectors = gains
    shared, local, residuals = torch.zeros(COUNT), torch.zeros(ranks, COUNT), torch.zeros(ranks, COUNT)
    for step in range(1, steps + 1):
        local = local - 0.125 * torch.stack([gradient(rank, step - 1) for rank in range(ranks)])
        if step % 4 == 0:
            owed, launched = decay * residuals + (shared - local), local
            sent = torch.stack([torch.as_tensor(pycoll.codec.decode(pycoll.codec.encode(x, CODEC))) for x in owed])
            residuals, mean = owed - sent, sent.mean(0)
        if step >= 4 + delay and (step - delay) % 4 == 0:
            for part, shape in zip(mean.split([shape.numel() for shape in SHAPES]), SHAPES, strict=True):
                x = part.view(shape)
                x.copy_(of_mean * x + of_orthogonal * orthogonalized(x) if x.dim() > 1 else of_vectors * x)
            shared = shared - mean
            local = shared + (local - launched)
    return local


@pytest.mark.parametrize(
    ("ranks", "layout", "how", "decay", "gains"),
    [
        (3, 4, {"decay": 0.95, "orthogonal_gain": None}, 0.95, (1, 0, 1)),
        (3, 4, {}, 0.5 ** (4 / 128), (0.5, 1, 1)),
        (3, 4, {"inner": Plain, "orthogonal_gain": 2, "delay": 2}, 0.5 ** (4 / 16), (0.5, 1.35, 1.5)),
        (2, "rule 2", {"inner": Plain}, 0.5 ** (4 / 16), (1, 2.4, 1.5)),
        (9, 4, {"inner": Plain}, 0.5 ** (4 / 16), (1, 5, 1.5)),
        (3, 3, {"inner": Plain}, 0.5 ** (4 / 16), (1, 2.7, 1.5)),
    ],
    ids=["as published", "SGD", "delay", "saved by 0.2.0", "nine ranks", "older state saved again"],
)
def test_it_is_the_reference(ranks, layout, how, decay, gains):
    def run(comm):
        (_, first), (model, optimizer) = make(comm, **how), make(comm, **how)
        if layout == 3:
            state = first.state_dict()
            state["pycoll"]["version"] = 3
            del state["pycoll"]["fragments"][0]["update_rule"], state["pycoll"]["fragments"][0]["resets"]
            first.load_state_dict(state)
        state = first.state_dict()
        if layout == "rule 2":
            state["pycoll"]["fragments"][0]["update_rule"]["rule"] = 2
        optimizer.load_state_dict(state)
        walk(comm.rank, model, optimizer, range(15))
        before = flat(model)
        optimizer.synchronize()
        return before, flat(model)

    results = loopback.run(ranks, run, timeout=60)
    for (before, after), wanted in zip(results, reference(ranks, 15, decay, gains, how.get("delay", 0)), strict=True):
        torch.testing.assert_close(before, wanted, atol=1e-3, rtol=0)
        assert torch.equal(after, results[0][1])


@pytest.mark.parametrize("idle", [(3,), (..., 5)], ids=["a stacked expert", "a column"])
def test_weight_decay_gets_no_gain(idle):
    def run(comm):
        first = torch.randn(4, 64, 64, generator=torch.Generator().manual_seed(0))
        first = first if len(idle) == 1 else first[0]
        weights = torch.nn.Parameter(first.clone())
        optimizer = pycoll.SparseLoCo(torch.optim.AdamW([weights], 1e-3, weight_decay=0.5), comm=comm, codec=None)
        for step in range(80):
            weights.grad = torch.randn(first.shape, generator=torch.Generator().manual_seed(2 * step + comm.rank))
            weights.grad[idle] = 0
            optimizer.step()
        torch.testing.assert_close(weights.detach()[idle], first[idle] * (1 - 5e-4) ** 80)

    loopback.run(2, run, timeout=60)


@pytest.mark.parametrize("shape", [(40, 140), (140, 40), (40, 4, 3, 3), (50,)], ids=str)
def test_parameters_of_one_shape_get_the_steps_that_each_gets_alone(shape):
    """The first has idle rows, the second an idle column and the third a mask."""
    draw = partial(torch.randn, generator=torch.Generator().manual_seed(0))
    first, gradients = draw(3, *shape), draw(4, 3, *shape)
    gradients[:, 0, ::3] = gradients[:, 1, ..., 2] = 0
    first[2] *= (kept := draw(shape) > 0)
    gradients[:, 2] *= kept

    def trained(comm, indices):
        model = [torch.nn.Parameter(first[i].clone()) for i in indices]
        optimizer = pycoll.SparseLoCo(
            torch.optim.SGD(model, 0.1, weight_decay=0.1), comm=comm, codec=None, sync_every=2
        )
        for step in gradients:
            for i, parameter in zip(indices, model, strict=True):
                parameter.grad = step[i].clone()
            optimizer.step()
        return model

    def run(comm):
        torch.testing.assert_close(
            trained(comm, range(3)), [trained(comm, [i])[0] for i in range(3)], atol=1e-4, rtol=0
        )

    loopback.run(1, run, timeout=60)


@pytest.mark.parametrize("how", [{}, {"fragments": 2, "delay": 2}], ids=str)
def test_neither_a_checkpoint_nor_a_look_at_the_global_model_changes_training(how):
    def run(comm):
        (model, optimizer), (again, resumed), (plain, undisturbed) = (
            make(comm, torch.optim.AdamW, **how) for _ in range(3)
        )
        walk(comm.rank, plain, undisturbed, range(18))
        walk(comm.rank, model, optimizer, range(9))  # within a round, and with a delay while a fragment travels
        with optimizer.global_parameters():
            common = flat(model)
        torch.nn.utils.vector_to_parameters(flat(model), again)
        resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        assert not torch.equal(common, flat(model))
        walk(comm.rank, model, optimizer, range(9, 18))
        walk(comm.rank, again, resumed, range(9, 18))
        assert torch.equal(flat(model), flat(plain)) and torch.equal(flat(again), flat(plain))
        return common

    first, second = loopback.run(2, run, timeout=30)
    assert torch.equal(first, second) and first.any()


@pytest.mark.parametrize("shape", [(16, 48), (48, 16)])
@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e30])
def test_singular_values_are_evened_out_and_their_vectors_stay(shape, scale):
    matrix = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    u, _, v = torch.linalg.svd(matrix, full_matrices=False)
    matrix = u * (scale * torch.logspace(0, -2, 16)) @ v
    result = matrix.clone()
    add_orthogonalized_(result, 0, 3, 1 << 20)
    values = u.T @ (result / scale) @ v.T
    torch.testing.assert_close(values, values.diag().diag(), atol=1e-3, rtol=0)
    assert values.diag().min() > values.diag().max() / 2
    assert float(values.norm()) == pytest.approx(3 * float((matrix / scale).norm()), rel=1e-4)


@pytest.mark.parametrize("scale", [0.0, 1e-40, 1e-23, 1.0, 1e30])
@pytest.mark.parametrize("rank", [1, 300])
def test_each_block_is_orthogonalized_at_any_scale(scale, rank):
    generator = torch.Generator().manual_seed(0)
    matrix = torch.randn(259, rank, generator=generator) @ torch.randn(rank, 300, generator=generator) / rank**0.5
    wanted = torch.cat([0.5 * block + 3 * orthogonalized(block) for block in matrix.split(87)])
    for result, expected in (scale * matrix, wanted), ((scale * matrix).T.contiguous(), wanted.T):
        add_orthogonalized_(result, 0.5, 3, 1 << 20)
        assert (result.double() - scale * expected.double()).norm() <= 0.02 * scale * expected.double().norm()


@pytest.mark.parametrize("rows", [8191, 8192, 20001])
def test_tables_of_any_size_are_amplified_and_their_unused_rows_stay(rows):
    table = torch.randn(rows, 4, generator=torch.Generator().manual_seed(0))
    table[::3] = 0
    before = float(table.norm())
    add_orthogonalized_(table, 1, 3, 1)
    assert float(table.norm()) == pytest.approx(4 * before, rel=0.02) and not table[::3].any()


@pytest.mark.parametrize(
    ("how", "said"), [({"decay": 1.1}, "decay"), ({"orthogonal_gain": 0}, "orthogonal_gain"), ({"delay": 4}, "delay")]
)
def test_wrong_arguments_are_named(how, said):
    with pytest.raises(pycoll.InvalidArgument, match=f"SparseLoCo.*{said}"):
        loopback.run(1, partial(make, **how), timeout=30)

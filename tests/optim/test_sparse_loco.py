"""pycoll.SparseLoCo: against a reference in one process, its checkpoints, and its orthogonalization."""

import copy
from functools import partial

import pytest

torch = pytest.importorskip("torch")
import pycoll  # noqa: E402
from pycoll import loopback  # noqa: E402
from pycoll.optim.orthogonal import orthogonalize_  # noqa: E402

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


def reference(ranks, steps, decay, gain, delay):
    """Algorithm 1 of the paper, with the outer step's two additions. Returns the ranks' parameters."""
    shared, local, residuals = torch.zeros(COUNT), torch.zeros(ranks, COUNT), torch.zeros(ranks, COUNT)
    for step in range(1, steps + 1):
        local = local - 0.125 * torch.stack([gradient(rank, step - 1) for rank in range(ranks)])
        if step % 4 == 0:
            owed, launched = decay * residuals + (shared - local), local
            sent = torch.stack([torch.as_tensor(pycoll.codec.decode(pycoll.codec.encode(x, CODEC))) for x in owed])
            residuals, mean = owed - sent, sent.mean(0)
        if step >= 4 + delay and (step - delay) % 4 == 0:
            if gain:
                orthogonalize_(mean, SHAPES, gain)
            shared = shared - mean
            local = shared + (local - launched)
    return local


@pytest.mark.parametrize(("decay", "gain", "delay"), [(0.95, None, 0), (0.5, 3.0, 0), (0.5, 3.0, 2)])
def test_it_is_the_reference(decay, gain, delay):
    def run(comm):
        model, optimizer = make(comm, decay=decay, orthogonal_gain=gain, delay=delay)
        walk(comm.rank, model, optimizer, range(15))
        before = flat(model)
        optimizer.synchronize()
        return before, flat(model)

    results = loopback.run(3, run, timeout=30)
    for (before, after), wanted in zip(results, reference(3, 15, decay, gain, delay), strict=True):
        torch.testing.assert_close(before, wanted, atol=1e-3, rtol=0)
        assert torch.equal(after, results[0][1])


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


@pytest.mark.parametrize("shape", [(16, 48), (48, 16), (16, 3, 4, 4)])
@pytest.mark.parametrize("scale", [1e-12, 1.0, 1e12])
def test_singular_values_are_evened_out_and_their_vectors_stay(shape, scale):
    matrix = torch.randn(shape[0], 768 // shape[0], generator=torch.Generator().manual_seed(0))
    u, _, v = torch.linalg.svd(matrix, full_matrices=False)
    matrix = u * (scale * torch.logspace(0, -2, 16)) @ v
    result = matrix.clone()
    orthogonalize_(result.view(-1), [torch.Size(shape)], 3.0)
    values = u.T @ (result / scale) @ v.T
    torch.testing.assert_close(values, values.diag().diag(), atol=1e-3, rtol=0)
    assert values.diag().min() > values.diag().max() / 2
    assert float(values.norm()) == pytest.approx(3 * float((matrix / scale).norm()), rel=1e-4)


def test_vectors_tables_of_tokens_and_zeros_stay_as_they_are():
    shapes = [torch.Size(shape) for shape in ((5,), (), (1, 9), (0, 3), (9000, 2), (4, 4))]
    before = torch.cat([torch.randn(15 + 18000), torch.zeros(16)])
    after = before.clone()
    orthogonalize_(after, shapes, 3.0)
    assert torch.equal(after, before)


@pytest.mark.parametrize(
    ("how", "said"), [({"decay": 1.1}, "decay"), ({"orthogonal_gain": 0}, "orthogonal_gain"), ({"delay": 4}, "delay")]
)
def test_wrong_arguments_are_named(how, said):
    with pytest.raises(pycoll.InvalidArgument, match=f"SparseLoCo.*{said}"):
        loopback.run(1, partial(make, **how), timeout=30)

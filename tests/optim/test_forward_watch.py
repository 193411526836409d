"""Error reset finds each forward pass without a lasting global hook, and leaves the model as scripts expect it."""

import copy
import pickle
import warnings

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
from support.launch import run_group  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.modules.module import _global_forward_pre_hooks, register_module_forward_pre_hook  # noqa: E402

import pycoll  # noqa: E402


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(32, 32), nn.Linear(32, 32)

    def forward(self, x):
        return self.last(self.first(x))


def sequential():
    return nn.Sequential(*Net().children())


def on_ranks(body, ranks=2):
    def rank(comm):
        torch.set_num_threads(1)
        _global_forward_pre_hooks.clear()  # Earlier tests may have left optimizers open.
        warnings.filterwarnings("error", ".*global hooks")
        body(comm)

    run_group(ranks, rank, timeout=200)


def make(comm, kind=Net):
    torch.manual_seed(0)
    model = kind()
    torch.manual_seed(comm.rank)
    inner = torch.optim.SGD(model.parameters(), 0.1)
    return model, pycoll.DistributedOptimizer(inner, model.named_parameters(), comm, error_reset=True)


def train(optimizer, calls, zero_grad):
    for call in calls:
        zero_grad()
        call(torch.randn(4, 32)).square().mean().backward()
        optimizer.step()


def assert_same_as_told(comm, model, optimizer, calls_of, kind=Net):
    """Compares with a run whose optimizer is told where each step begins."""
    assert not _global_forward_pre_hooks
    optimizer.close()
    assert not any(part._forward_pre_hooks or vars(part._forward_pre_hooks) for part in model.modules())
    wanted, told = make(comm, kind)
    train(told, calls_of(wanted), lambda: (wanted.zero_grad(), told._strategy.reset.use_own_weights()))
    told.close()
    assert all(map(torch.equal, model.parameters(), wanted.parameters(), strict=True))


CALLS = {
    "a part after the whole": lambda model: [model, model, model.last, model.forward],
    "a head that is first used late": lambda model: [model.first, model.first, model.last, model.first],
    "parts in either order": lambda model: [model.forward, lambda x: model.first(model.last(x))] * 2,
    "no module at first": lambda model: [lambda x: sum(p.sum() for p in model.parameters()), model, model, model],
    "loose parameters": lambda model: [lambda x: model.first(x) @ model.last.weight + model.last.bias] * 4,
}


@pytest.mark.parametrize("name", CALLS)
def test_each_pass_has_the_ranks_own_weights(name):
    def body(comm):
        model, optimizer = make(comm)
        train(optimizer, CALLS[name](model), model.zero_grad)
        assert_same_as_told(comm, model, optimizer, CALLS[name])

    on_ranks(body, 4)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Net, sequential])
@pytest.mark.parametrize("is_function", [False, True])
def test_a_compiled_model_neither_warns_nor_compiles_again(kind, is_function):
    def body(comm):
        (model, optimizer), graphs, counts = make(comm, kind), [], []
        target = (lambda x: model(x)) if is_function else model
        compiled = torch.compile(target, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)
        for _ in range(5):
            train(optimizer, [compiled], (optimizer if is_function else model).zero_grad)
            with torch.no_grad():
                compiled(torch.ones(4, 32))
            counts.append(len(graphs))
        assert counts[2 * is_function] == counts[-1], counts
        assert_same_as_told(comm, model, optimizer, lambda model: [model] * 5, kind)
        register_module_forward_pre_hook(lambda *_: None)
        with pytest.raises(UserWarning, match="global hooks"):
            torch.compile(model, backend="eager")(torch.ones(4, 32))

    on_ranks(body)


def ignore(*_):
    pass


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_copies_and_exports_between_steps_have_only_the_scripts_hooks():
    def body(comm):
        (model, optimizer), x = make(comm), torch.ones(4, 32)
        train(optimizer, [model] * 2, model.zero_grad)
        with model.register_forward_pre_hook(ignore):
            assert b"pycoll" not in pickle.dumps(model)
            for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
                assert [hook for _, hook in other._forward_pre_hooks.items()] == [ignore]
        if hasattr(torch.jit, "script"):  # It is gone in torch 2.16.
            with torch.no_grad():
                assert torch.equal(torch.jit.script(model)(x), other(x))
        train(optimizer, [model] * 2, model.zero_grad)
        assert_same_as_told(comm, model, optimizer, lambda model: [model] * 4)

    on_ranks(body)

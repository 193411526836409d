"""What all systems have in common: docs/reference/collectives.md."""

import copy
import inspect
import io
import warnings
from functools import partial

import pytest
import torch
import torch._dynamo  # a process's first optimizer imports it, for seconds: once for all forks
from support.launch import run_group

import pycoll

MODULES = (pycoll, pycoll.codec, pycoll.data, pycoll.federated, pycoll.gossip, pycoll.mapreduce)
PUBLIC = [thing for module in MODULES for name in module.__all__ if callable(thing := getattr(module, name))]
OPTIMIZERS = {
    "distributed": pycoll.DistributedOptimizer,
    "local": partial(pycoll.LocalSGD, sync_every=2),
    "diloco": partial(pycoll.DiLoCo, sync_every=2),
    "gossip": partial(pycoll.gossip.GossipOptimizer, topology=pycoll.gossip.Ring(), gamma=0.1),
    "server": pycoll.PSOptimizer,
}


def make(kind, codec="topk:0.1"):
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 32)
    inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    return model, OPTIMIZERS[kind](inner, model.named_parameters(), codec=codec)


def train(comm, model, optimizer):
    torch.manual_seed(comm.rank)
    for _ in range(4):
        optimizer.zero_grad()
        model(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()


def by_file(comm, state):
    """Rank 0's, on all ranks."""
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(comm.broadcast_object(file.getvalue())), weights_only=False)


def test_help_is_complete():
    for thing in PUBLIC:
        assert inspect.getdoc(thing), thing
        for name, member in inspect.getmembers(thing) if inspect.isclass(thing) else ():
            ours = str(getattr(getattr(member, "fget", member), "__module__", "")).startswith("pycoll")
            assert name.startswith("_") or not ours or inspect.getdoc(member), (thing, name)


def test_comm_is_optional():
    for thing in set(PUBLIC) - {pycoll.ContinuingCommunicator}:  # which works on one
        if inspect.isfunction(thing) or inspect.isfunction(thing.__init__):
            comm = inspect.signature(thing).parameters.get("comm")
            assert comm is None or comm.default is None, thing


@pytest.mark.sweep
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_a_full_state_goes_on_to_the_bit(kind):
    """With the codec as a name before, and as an object after."""

    def body(comm):
        warnings.simplefilter("error", RuntimeWarning)
        model, optimizer = make(kind)
        train(comm, model, optimizer)
        parameters, full = copy.deepcopy(model.state_dict()), optimizer.full_state_dict()
        assert (full is None) == (comm.rank > 0)
        full = by_file(comm, full)
        train(comm, model, optimizer)
        stats = optimizer.stats()
        assert stats["operations"] > 0 and stats["wire_bytes"] > 0 and stats["failures"] == 0
        optimizer.close()
        again, optimizer = make(kind, pycoll.TopK(0.1))
        again.load_state_dict(parameters)
        optimizer.load_state_dict(full)
        train(comm, again, optimizer)
        optimizer.close()
        assert torch.equal(again.weight, model.weight)

    run_group(2, body)


@pytest.mark.parametrize("kind", ["distributed", "distributed by broadcast", "diloco", "server"])
def test_a_state_of_rank_0_alone_warns(kind):
    def body(comm):
        model, optimizer = make(kind.split()[0])
        train(comm, model, optimizer)
        state = by_file(comm, optimizer.state_dict())
        optimizer.close()
        _, optimizer = make(kind.split()[0])
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            if comm.rank == 0 or "broadcast" not in kind:
                optimizer.load_state_dict(state)
            if "broadcast" in kind:
                optimizer.broadcast_state()
        optimizer.close()
        assert sum("without the residuals of rank 1" in str(each.message) for each in caught) == comm.rank

    run_group(2, body)


def test_the_full_state_of_gossip_over_an_array():
    def body(comm):
        first, second = (pycoll.gossip.Gossip(pycoll.gossip.Ring(), codec="topk:0.1") for _ in range(2))
        x = torch.arange(100.0) * (1 + comm.rank)
        first.mix(x)
        second.load_state_dict(by_file(comm, first.full_state_dict()))
        y = x.clone()
        first.mix(x)
        second.mix(y)
        assert torch.equal(x, y)

    run_group(2, body)


def test_the_full_state_of_a_hook():
    def body(comm):
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 32))
        first, second = (pycoll.torch.state("topk:0.1", named_parameters=model.named_parameters()) for _ in range(2))
        model.register_comm_hook(first, pycoll.torch.compress_hook)
        train(comm, model, torch.optim.SGD(model.parameters()))
        second.load_state_dict(by_file(comm, first.full_state_dict()))
        assert torch.equal(*(each.state_dict()["residuals"]["module.weight"] for each in (first, second)))

    run_group(2, body, backend="pycoll")

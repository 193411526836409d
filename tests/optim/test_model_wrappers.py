"""An optimizer refuses a model in DistributedDataParallel or fully_shard, or warns once if that only wastes traffic."""

import copy
import gc
import sys
import warnings
import weakref

import pytest
from support.launch import run_command, run_group

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import pycoll  # noqa: E402
import pycoll.gossip  # noqa: E402
import pycoll.torch  # noqa: E402

pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.

KINDS = [pycoll.DistributedOptimizer, pycoll.ShardedOptimizer, pycoll.DiLoCo, pycoll.LocalSGD]


def said(kind, comm, wrap, before=False, late=False):
    """The warnings of three steps, and their error. late: the model is wrapped after one more."""
    net = torch.nn.Linear(4, 4)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        model = wrap(net) if before else None
        optimizer = kind(torch.optim.SGD(net.parameters(), lr=0.1), net.named_parameters(), comm)
        if late:
            net(torch.ones(2, 4)).sum().backward()
            optimizer.step()
        model = model if before else wrap(net)
        errors = []
        try:
            for _ in range(3):
                optimizer.zero_grad()
                model(torch.ones(2, 4)).sum().backward()
                optimizer.step()
        except pycoll.InvalidArgument as error:
            errors.append(str(error))
        optimizer.close()
    assert not any("overwrites" in str(w.message) or "nothing is trained" in str(w.message) for w in caught)
    return errors + [str(w.message) for w in caught if w.category is UserWarning and kind.__name__ in str(w.message)]


def test_a_wrapped_model_is_named_once():
    class Derived(DistributedDataParallel):
        pass

    def body(comm):
        other = DistributedDataParallel(torch.nn.Linear(4, 4))
        other(torch.ones(4)).sum().backward()
        for kind in [*KINDS, pycoll.gossip.GossipOptimizer, pycoll.PSOptimizer]:
            assert said(kind, comm, lambda net: net) == []
            for wrap, before, late in ((DistributedDataParallel, 0, 0), (Derived, 1, 0), (Derived, 0, 1)):
                texts = said(kind, comm, wrap, before, late)
                assert len(texts) == 1, (kind, before, late, texts)
                assert "DistributedDataParallel" in texts[0] and "compress_hook" in texts[0]
        for kind in KINDS:
            (text,) = said(kind, comm, fully_shard)
            assert "fully_shard" in text

    run_group(2, body, 120, 60, backend="pycoll")


def frozen(model):
    gc.freeze()
    return model


@pytest.mark.sweep
@pytest.mark.parametrize(
    "wrap",
    [
        lambda net: frozen(DistributedDataParallel(net)),
        lambda net: DistributedDataParallel(frozen(net)),
        lambda net: frozen(torch.nn.Sequential(DistributedDataParallel(torch.nn.Sequential(net)))),
        lambda net: frozen(torch.compile(DistributedDataParallel(net), backend="eager")),
        lambda net: frozen(DistributedDataParallel(torch.compile(net, backend="eager"))),
        lambda net: frozen(copy.deepcopy(DistributedDataParallel(net), {id(p): p for p in net.parameters()})),
    ],
    ids=["frozen", "after freezing", "nested", "compiled", "compiled inside", "copied"],
)
def test_ddp_is_found_in_a_frozen_heap(wrap):
    def body(comm):
        marker = frozen([])
        for before, late in ((0, 0), (1, 0), (0, 1)):
            (text,) = said(pycoll.LocalSGD, comm, wrap, before, late)
            assert "DistributedDataParallel" in text
        assert not any(each is marker for each in gc.get_objects())

    run_group(2, body, 120, 60, backend="pycoll")


def test_fully_shard_is_found_in_a_frozen_heap():
    def body(comm):
        (text,) = said(pycoll.LocalSGD, comm, lambda net: frozen(fully_shard(net)))
        assert "fully_shard" in text

    run_group(2, body, 120, 60, backend="pycoll")


BEFORE_IMPORT = """
import gc, sys, torch, torch.distributed as dist
from torch.testing._internal.distributed.fake_pg import FakeStore
dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4), init_sync=False)
gc.freeze()
assert "pycoll" not in sys.modules
import pycoll
def body(comm):
    own = torch.nn.Sequential(torch.nn.Linear(4, 4) if comm.rank else model.module)
    optimizer = pycoll.LocalSGD(torch.optim.SGD(own.parameters()), own.named_parameters(), comm)
    if comm.rank == 0:
        with model.no_sync():  # The mock group cannot average.
            model(torch.ones(4)).sum().backward()
    optimizer.close()
pycoll.loopback.run(2, body)
"""


@pytest.mark.slow
@pytest.mark.cold
def test_ddp_is_found_that_was_frozen_before_the_import():
    done = run_command([sys.executable, "-c", BEFORE_IMPORT], 300)
    assert done.stderr.count("the model is in DistributedDataParallel") == 1, done.stderr


def test_a_deleted_ddp_is_freed_and_not_reported():
    def wrap_and_delete(net):
        model = DistributedDataParallel(net)
        model(torch.ones(4)).sum().backward()
        ref = weakref.ref(model)
        del model
        gc.collect()
        assert ref() is None
        return net

    def body(comm):
        assert said(pycoll.LocalSGD, comm, wrap_and_delete, before=True) == []

    run_group(2, body, 120, 60, backend="pycoll")


def test_islands_of_ddp_are_no_mistake():
    def body(comm):
        island, _ = dist.new_subgroups(2)
        for between in (comm, comm.split(comm.rank % 2)):
            assert said(pycoll.DiLoCo, between, lambda net: DistributedDataParallel(net, process_group=island)) == []

    run_group(4, body, 120, 60, backend="pycoll")


def test_no_hook_outlasts_the_first_gradient():
    def body(comm):
        net = torch.nn.Linear(4, 4)
        optimizer = pycoll.DiLoCo(torch.optim.SGD(net.parameters(), lr=0.1), net.named_parameters(), comm)
        net(torch.ones(4)).sum().backward()
        assert not optimizer._optimizer_step_pre_hooks
        assert not any(parameter._post_accumulate_grad_hooks for parameter in net.parameters())
        optimizer.close()

    pycoll.loopback.run(1, body, timeout=30)

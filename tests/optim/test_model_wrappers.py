"""An optimizer warns once of a model in DistributedDataParallel or fully_shard, and of nothing else."""

import warnings
from contextlib import suppress

import pytest
from support.launch import run_forked

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import pycoll  # noqa: E402
import pycoll.gossip  # noqa: E402
import pycoll.torch  # noqa: E402

pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.

KINDS = [pycoll.DistributedOptimizer, pycoll.ShardedOptimizer, pycoll.DiLoCo, pycoll.LocalSGD]


def in_group(size, folder, body):
    def rank(comm):
        dist.init_process_group("pycoll", f"file://{folder}/store", rank=comm.rank, world_size=size)
        body(comm)
        dist.destroy_process_group()

    outcomes = run_forked(size, rank, timeout=120, op_timeout=60)
    assert [outcome.code for outcome in outcomes] == [0] * size, "".join(outcome.output for outcome in outcomes)


def said(kind, comm, wrap, before=False, late=False):
    """The warnings of three steps. late: the model is wrapped after one more."""
    net = torch.nn.Linear(4, 4)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        model = wrap(net) if before else None
        optimizer = kind(torch.optim.SGD(net.parameters(), lr=0.1), net.named_parameters(), comm)
        if late:
            net(torch.ones(2, 4)).sum().backward()
            optimizer.step()
        model = model or wrap(net)
        with suppress(pycoll.Error):  # The gradients were overwritten.
            for _ in range(3):
                optimizer.zero_grad()
                model(torch.ones(2, 4)).sum().backward()
                optimizer.step()
        optimizer.close()
    return [str(w.message) for w in caught if w.category is UserWarning and kind.__name__ in str(w.message)]


def test_a_wrapped_model_is_named_once(tmp_path):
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

    in_group(2, tmp_path, body)


def test_islands_of_ddp_are_no_mistake(tmp_path):
    def body(comm):
        island, _ = dist.new_subgroups(2)
        for between in (comm, comm.split(comm.rank % 2)):
            assert said(pycoll.DiLoCo, between, lambda net: DistributedDataParallel(net, process_group=island)) == []

    in_group(4, tmp_path, body)


def test_no_hook_outlasts_the_first_gradient():
    def body(comm):
        net = torch.nn.Linear(4, 4)
        optimizer = pycoll.DiLoCo(torch.optim.SGD(net.parameters(), lr=0.1), net.named_parameters(), comm)
        net(torch.ones(4)).sum().backward()
        assert not optimizer._optimizer_step_pre_hooks
        assert not any(parameter._post_accumulate_grad_hooks for parameter in net.parameters())
        optimizer.close()

    pycoll.loopback.run(1, body, timeout=30)

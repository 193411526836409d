"""Sparse raw gradients before an Adam-like optimizer warn once, on one rank."""

import sys
import warnings

import pytest
import torch
import torch._dynamo  # a process's first optimizer imports it, for seconds: once for all forks
import torch.distributed as dist
from support.launch import run_forked
from support.survivors import well
from torch.nn.parallel import DistributedDataParallel

import pycoll
import pycoll.torch
from pycoll.optim.sparse_warning import warn_if_sparse

ADAM_LIKE = ("Adam", "AdamW", "NAdam", "RAdam", "Adamax", "RMSprop", "Adagrad", "Adadelta", "Adafactor", "Muon")


class Renamed(torch.optim.RMSprop):
    pass


class Lion(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"betas": (0.9, 0.99)})


def said(action):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        action()
    return [each for each in caught if "raw gradients" in str(each.message)]


def count(kind, codec, shape=(64, 64)):
    optimizer = kind([torch.nn.Parameter(torch.zeros(shape))])
    return len(said(lambda: warn_if_sparse("test", 0, pycoll.codec.parse(codec), optimizer)))


def test_which_optimizers_and_codecs():
    kinds = [*(getattr(torch.optim, name) for name in ADAM_LIKE if hasattr(torch.optim, name)), Renamed, Lion]
    assert [count(kind, "topk:0.01") for kind in kinds] == [1] * len(kinds)
    assert [count(kind, "topk:0.01") for kind in (torch.optim.SGD, torch.optim.ASGD)] == [0, 0]
    assert [count(torch.optim.Adam, codec) for codec in ("topk:0.1+int8", "randomk:0.1", "sign")] == [1] * 3
    assert not any(count(torch.optim.Adam, codec) for codec in ("none", "int8", "int4", "powersgd:2", "topk:1"))
    assert count(torch.optim.Adam, "topk:0.01", (4096,)) == 0  # It stays dense.


def train(model, optimizer):
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.ones(2, 64)).sum().backward()
        optimizer.step()


def test_optimizers_warn_once_at_the_programs_line():
    def body(comm):
        def use(wrap, codec):
            model = torch.nn.Linear(64, 64)
            optimizer = wrap(torch.optim.AdamW(model.parameters()), model.named_parameters(), codec=codec)
            train(model, optimizer)
            optimizer.close()

        torch.set_num_threads(1)
        for wrap, codec, wanted in (
            (pycoll.DistributedOptimizer, pycoll.TopK(pycoll.Warmup(0.01, 1)), 1),
            (pycoll.DistributedOptimizer, pycoll.Compression(pycoll.TopK(k=5)), 1),
            (pycoll.PSOptimizer, "topk:0.1", 1),
            (pycoll.DiLoCo, "topk:0.1", 0),
        ):
            found = said(lambda: use(wrap, codec))  # noqa: B023
            assert len(found) == wanted * (comm.rank == 0), (wrap, found)
            for each in found:
                assert each.filename == __file__ and each.category is UserWarning
                assert all(word in str(each.message) for word in ("AdamW", "int8", "int4", "pycoll.SparseLoCo"))

    well(run_forked(2, body), set())


@pytest.mark.parametrize(("kind", "wanted"), [(torch.optim.AdamW, 1), (torch.optim.SGD, 0)])
def test_the_hook_finds_its_optimizer_and_stops_looking(kind, wanted, tmp_path):
    def body(comm):
        torch.set_num_threads(1)
        dist.init_process_group("pycoll", f"file://{tmp_path}/store", rank=comm.rank, world_size=2)
        model, hooks = DistributedDataParallel(torch.nn.Linear(64, 64)), sys.modules["torch.optim.optimizer"]
        model.register_comm_hook(pycoll.torch.state("topk:0.1"), pycoll.torch.compress_hook)
        before = len(hooks._global_optimizer_pre_hooks)
        model(torch.ones(2, 64)).sum().backward()
        hooks.register_optimizer_step_pre_hook(lambda *_: None)  # torch minds a removal before the last one.
        assert not said(torch.optim.Adam(torch.nn.Linear(64, 64).parameters()).step)
        assert len(said(lambda: train(model, kind(model.parameters(), 0.01)))) == wanted * (comm.rank == 0)
        assert len(hooks._global_optimizer_pre_hooks) == before + 1
        dist.destroy_process_group()

    well(run_forked(2, body), set())

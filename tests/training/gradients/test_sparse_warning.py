"""Sparse raw gradients warn once, on one rank, whatever the optimizer."""

import warnings
from functools import partial

import torch
import torch._dynamo  # a process's first optimizer imports it, for seconds: once for all forks
from support.launch import run_group
from torch.nn.parallel import DistributedDataParallel

import pycoll
import pycoll.torch
from pycoll.training.gradients.warnings import warn_if_sparse


def said(action):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        action()
    return [each for each in caught if "raw gradients" in str(each.message)]


def count(codec, shape=(64, 64)):
    return len(said(lambda: warn_if_sparse("test", 0, pycoll.codec.parse(codec), [torch.zeros(shape)])))


def test_which_codecs():
    assert [count(codec) for codec in ("topk:0.01", "topk:0.1+int8", "tiles:0.1", "randomk:0.1", "sign")] == [1] * 5
    assert not any(count(codec) for codec in ("none", "int8", "int4", "powersgd:2", "topk:1"))
    assert count("topk:0.01", (4096,)) == 0  # It stays dense.


def train(model, optimizer):
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.ones(2, 64)).sum().backward()
        optimizer.step()


def test_optimizers_warn_once_at_the_programs_line():
    def body(comm):
        def use(wrap, codec):
            model = torch.nn.Linear(64, 64)
            optimizer = wrap(torch.optim.SGD(model.parameters()), model.named_parameters(), codec=codec)
            train(model, optimizer)
            optimizer.close()

        torch.set_num_threads(1)
        for wrap, codec, wanted in (
            (pycoll.DistributedOptimizer, pycoll.TopK(pycoll.Warmup(0.01, 1)), 1),
            (pycoll.DistributedOptimizer, pycoll.Compression(pycoll.TopK(k=5)), 1),
            (pycoll.PSOptimizer, "topk:0.1", 1),
            (pycoll.ShardedOptimizer, "topk:0.1", 1),
            (partial(pycoll.DistributedOptimizer, error_reset=True), "topk:0.1", 0),
            (pycoll.DiLoCo, "topk:0.1", 0),
        ):
            found = said(lambda: use(wrap, codec))  # noqa: B023
            assert len(found) == wanted * (comm.rank == 0), (wrap, found)
            for each in found:
                assert each.filename == __file__ and each.category is UserWarning
                assert all(word in str(each.message) for word in ("int8", "int4", "error_reset=True"))

    run_group(2, body)


def test_the_hook_warns_once():
    def body(comm):
        model = DistributedDataParallel(torch.nn.Linear(64, 64))
        model.register_comm_hook(pycoll.torch.state("topk:0.1"), pycoll.torch.compress_hook)
        assert len(said(lambda: train(model, torch.optim.SGD(model.parameters(), 0.01)))) == (comm.rank == 0)

    run_group(2, body, backend="pycoll")

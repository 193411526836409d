"""PYCOLL_CODEC: an unchanged DistributedDataParallel gets pycoll's hook, unless it has one."""

import os
import pickle
import sys
from datetime import timedelta
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # DDP imports it, which each forked rank would do anew.
import torch.distributed as dist  # noqa: E402
from support.gloo import is_on_gloo  # noqa: E402
from support.launch import (  # noqa: E402
    run_command,
    run_group,
)
from torch import nn  # noqa: E402
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook  # noqa: E402

import _pycoll_startup.torch  # noqa: E402
import pycoll  # noqa: E402
from pycoll.runtime.bootstrap import group  # noqa: E402


def said(tmp_path, body, codec="int8", **variables):
    """What rank 0 has written. Each rank passes for a host."""

    def run(comm):
        group.node_key = lambda: f"host {comm.rank}"
        os.environ.update(variables, PYCOLL_CODEC=codec, GLOO_SOCKET_IFNAME="lo")
        _pycoll_startup.torch.register()
        dist.init_process_group("gloo", f"file://{tmp_path}/store", rank=comm.rank, world_size=2)
        body(comm.rank)
        dist.destroy_process_group()

    first, second = run_group(2, run)
    assert "DistributedDataParallel" not in second
    return first


def error_of_mean(model, rank):
    """Relative to the exact mean of a gradient that differs between ranks."""
    x = torch.randn(2, 64, generator=torch.Generator().manual_seed(0))
    model.zero_grad()
    model(x[rank]).sum().backward()
    return float((model.module.weight.grad - x.mean(0)).norm() / (8 * x.mean(0).norm()))


def make():
    return nn.parallel.DistributedDataParallel(nn.Linear(64, 64))


@pytest.mark.parametrize("replaces", ["", "0"])
def test_gradients_are_compressed_and_a_hook_of_the_script_wins(tmp_path, replaces):
    def body(rank):
        assert is_on_gloo(dist.group.WORLD) == (replaces == "0")
        late, early, direct = make(), make(), make()
        assert 1e-4 < error_of_mean(late, rank) < 0.02
        late.register_comm_hook(None, allreduce_hook)
        early.register_comm_hook(None, allreduce_hook)
        direct._register_builtin_comm_hook(dist.BuiltinCommHookType.ALLREDUCE)
        assert all(error_of_mean(model, rank) < 1e-6 for model in (late, early, direct))
        with pytest.raises(RuntimeError, match="only be called once"):
            late.register_comm_hook(None, allreduce_hook)

    text = said(tmp_path, body, PYCOLL_REPLACE_GLOO=replaces)
    assert text.count("PYCOLL_CODEC is int8: DistributedDataParallel compresses its gradients") == 1
    assert text.count("stays as it is, since it has a hook of its own") == 1


def test_uneven_inputs_accumulation_and_sparse_gradients_still_work(tmp_path):
    def body(rank):
        model = make()
        with model.no_sync():
            model(torch.ones(64)).sum().backward()
        with model.join():
            for _ in range(3 + 7 * rank):
                error_of_mean(model, rank)
        table = nn.parallel.DistributedDataParallel(nn.Embedding(64, 64, sparse=True))
        table(torch.tensor([rank])).sum().backward()
        assert table.module.weight.grad.to_dense()[:3, 0].tolist() == [0.5, 0.5, 0]

    assert "since it has sparse gradients" in said(tmp_path, body, "auto")


@pytest.mark.parametrize("owner", [0, 1])
def test_a_variable_that_only_one_rank_has_is_named(tmp_path, owner):
    def run(comm):
        os.environ.update({"PYCOLL_CODEC": "auto"} if comm.rank == owner else {}, GLOO_SOCKET_IFNAME="lo")
        os.environ["PYCOLL_REPLACE_GLOO"] = "0"
        _pycoll_startup.torch.register()
        dist.init_process_group("gloo", f"file://{tmp_path}/store", rank=comm.rank, world_size=2)
        dist.distributed_c10d._set_pg_timeout(timedelta(seconds=0.2))
        kind, words = (pycoll.Timeout, "PYCOLL_CODEC is in effect") if comm.rank == owner else (RuntimeError, None)
        with pytest.raises(kind, match=words):
            nn.parallel.DistributedDataParallel(nn.Linear(64, 64))
        comm.barrier()

    run_group(2, run)


def test_a_codec_that_needs_another_optimizer_is_named_and_not_used(tmp_path):
    def body(rank):
        assert error_of_mean(make(), rank) < 1e-6

    assert "gradients stay uncompressed: init: PYCOLL_CODEC is 'topk:0.01'" in said(tmp_path, body, "topk:0.01")


@pytest.mark.parametrize("codec", ["", "int8"])
def test_ddp_refuses_the_removed_variable(tmp_path, codec):
    def body(rank):
        pickled = pickle.dumps(make())
        os.environ["PYCOLL_DDP_CODEC"] = "int8"
        _pycoll_startup.torch.register()
        for construct in make, lambda: pickle.loads(pickled):
            with pytest.raises(pycoll.InvalidArgument, match=r"PYCOLL_DDP_CODEC is set, .* set PYCOLL_CODEC"):
                construct()
        os.environ["PYCOLL_DDP_CODEC"] = "none"
        assert (error_of_mean(make(), rank) > 1e-4) == bool(codec)

    said(tmp_path, body, codec)


@pytest.mark.slow
@pytest.mark.cold
def test_the_option_of_pycoll_run_reaches_a_script_that_never_imports_pycoll(tmp_path):
    (program := tmp_path / "train.py").write_text(
        "import torch\n"
        "torch.distributed.init_process_group('gloo')\n"
        "model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))\n"
        "model(torch.ones(64)).sum().backward()\n"
        "torch.distributed.destroy_process_group()\n"
    )
    command = [Path(sys.executable).with_name("pycoll"), "run", "-q", "--codec", "int4", "-n", "2", program]
    done = run_command(command, 200, env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"})
    assert done.returncode == 0 and "is int4: DistributedDataParallel stays as it is" in done.stderr, done.stderr

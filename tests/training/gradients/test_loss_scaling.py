"""Codecs under a GradScaler: a run whose scale changes and whose steps overflow equals one without either.

An overflow clears a quantizer's residual, so those have none here. test_front_ends.py has theirs.
"""

import math
import warnings

import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # optimizers import it, and forked ranks would each do so again
import torch.distributed as dist  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

import pycoll  # noqa: E402
import pycoll.torch  # noqa: E402
from pycoll import Compression, Int8, PowerSGD, RandomK, Sign, TopK  # noqa: E402

CODECS = [TopK(0.05), RandomK(0.05), Sign(), PowerSGD(2), Int8(), pycoll.SharedScale(8)]
OPTIONS = [
    {"codec": TopK(k=1, exact=True, values="int4")},
    {"codec": pycoll.Int4()},
    {"codec": pycoll.Fp8()},
    {"codec": pycoll.Cast("bf16")},
    {"codec": TopK(0.05), "momentum": 0.9},
    {"codec": Int8(), "momentum": 0.9},
    {"codec": RandomK(0.05), "feedback": False},
    {"codec": Int8(), "clip_norm": 0.1},
    {"codec": TopK(0.05), "clip_norm": 0.1, "clip": "before"},
]
# Before these steps comes one in which a single element of this parameter overflows on the last rank.
OVERFLOWS = {1: "0.weight", 3: "2.bias", 4: "2.weight"}


def network(dtype=torch.float32):
    net = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.Tanh(), torch.nn.Linear(64, 32))
    random = torch.Generator().manual_seed(0)
    for parameter in net.parameters():
        parameter.data = torch.randn(parameter.shape, generator=random) / 8
    return net.to(dtype)


def overflow(gradient):
    gradient = gradient.clone(memory_format=torch.contiguous_format)
    gradient.view(-1)[5] = math.inf
    return gradient


def train(comm, codec, scaled, ddp=False, passes=1, nested=False, **options):
    """Returns the parameters and all that is carried to the next step."""
    net = model = network()
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    how = Compression(**codec) if isinstance(codec, dict) else Compression(codec)
    how = Compression(**{**vars(how), "intra_node": True})
    rolls_back = how.codec.is_sparse or how.codec.needs_matrices or how.codec.is_sign_only or how.momentum
    if ddp:
        model = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.004)
        state = pycoll.torch.state(how, named_parameters=net.named_parameters())
        model.register_comm_hook(state, pycoll.torch.compress_hook)
    else:
        optimizer = pycoll.DistributedOptimizer(optimizer, net.named_parameters(), comm, 4096, how, **options)
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=2, enabled=scaled)

    def step(x, bad=None):
        optimizer.zero_grad()
        for i in range(passes):
            overflows = bad and i == passes - 1 and comm.rank == comm.size - 1
            handle = net.get_parameter(bad).register_hook(overflow) if overflows else None
            y = checkpoint(model, x.clone().requires_grad_(), use_reentrant=True) if nested else model(x)
            scaler.scale((y - x).pow(2).mean()).backward()
            if handle:
                handle.remove()
            if not ddp:
                optimizer.synchronize()
        scaler.step(optimizer)
        scaler.update()

    random = torch.Generator().manual_seed(1 + comm.rank)
    for i in range(7):
        x = torch.randn(8, 32, generator=random)
        if scaled and rolls_back and i in OVERFLOWS:
            before = scaler.get_scale()
            step(x + 1, OVERFLOWS[i])
            assert scaler.get_scale() == before / 2, (codec, i)
        step(x)
    kept = state.state_dict() if ddp else optimizer.state_dict()["pycoll"]
    if not ddp:
        optimizer.close()
    assert kept["step"] == 7 * passes
    return [net.state_dict(), kept["residuals"], kept.get("velocities", {})]


def compare(comm, codec, **options):
    wanted, came = (train(comm, codec, scaled, **options) for scaled in (False, True))
    assert not torch.equal(wanted[0]["0.weight"], network()[0].weight)
    torch.testing.assert_close(came, wanted, rtol=1e-5, atol=1e-7, msg=lambda text: f"{codec} {options}: {text}")


@pytest.mark.sweep
@pytest.mark.parametrize("codec", CODECS + OPTIONS, ids=str)
def test_scales_and_skipped_steps_leave_no_trace(codec):
    pycoll.loopback.run(2, lambda comm: compare(comm, codec), timeout=60)


@pytest.mark.parametrize("options", [{"passes": 2}, {"nested": True}, {"on_failure": "continue"}], ids=str)
def test_nor_in_other_loops(options):
    pycoll.loopback.run(2, lambda comm: compare(comm, TopK(0.05), **options), timeout=60)


@pytest.mark.slow
def test_nor_in_the_hook(tmp_path, monkeypatch):
    def body(comm):
        torch.set_num_threads(1)
        early = pycoll.torch.state(TopK(0.1), named_parameters=network().named_parameters())
        dist.init_process_group(
            "pycoll", store=dist.FileStore(str(tmp_path / "store"), 2), rank=comm.rank, world_size=2
        )
        assert early.state_dict()["ranks"] == 2
        for codec in CODECS:
            compare(comm, codec, ddp=True)
        compare(comm, RandomK(0.05), ddp=True, passes=2)
        monkeypatch.setattr("pycoll.torch.ddp.compression_hook.HookState._travels_by", lambda state, group: True)
        for codec in (RandomK(0.05), Int8()):  # the group carries the payloads
            compare(comm, codec, ddp=True)
        dist.destroy_process_group()

    run_group(2, body)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_powersgd_compresses_16_bit_gradients(dtype):
    def body(comm):
        net = network(dtype)
        optimizer = pycoll.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), 0.1), net.named_parameters(), comm, codec=PowerSGD(1)
        )
        (net[0].weight * (comm.rank + 1)).sum().backward()  # of rank 1, so that the factors lose nothing
        optimizer.synchronize()
        torch.testing.assert_close(net[0].weight.grad, torch.full((64, 32), 1.5, dtype=dtype))
        assert [bucket["sent"] for bucket in optimizer.stats()["buckets"]] == [2 * (64 + 32)]
        optimizer.close()

    pycoll.loopback.run(2, body, timeout=60)


def test_a_codec_that_compresses_nothing_says_so():
    def wrap(codec, dtype=torch.float32):
        pycoll.DistributedOptimizer(torch.optim.SGD(network(dtype).parameters(), 0.1), codec=codec).close()

    with pytest.warns(UserWarning, match="compresses no parameter, since none is float32"):
        wrap(TopK(0.1), torch.float64)
    with pytest.warns(UserWarning, match="compresses no parameter, since no matrix is larger"):
        wrap(PowerSGD(32))
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        wrap(PowerSGD(2))

"""What the DDP hook computes and refuses where another backend has the CUDA tensors."""

import functools
import logging
from contextlib import contextmanager
from unittest.mock import patch

import torch
import torch.distributed as dist
from support.cases import RANK, SIZE, Cases, raises
from support.links import pretend_rate
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from workers.nccl_model import Tensors, default_hook, other_backend, train

import pycoll.torch
from pycoll.runtime.torch_internals.codec_option import Option
from pycoll.torch.ddp.default_hook import broadcast_state
from pycoll.torch.fsdp import default_fsdp
from pycoll.torch.payloads import kernel_check, slices, transfers
from pycoll.training.gradients.auto.candidates import Choice
from pycoll.training.gradients.reducer import Reducer
from pycoll.training.gradients.store import FeedbackStore

CASES = Cases()
case = CASES.add


def exact(net, steps):
    every = [net.gradients(rank, step) for rank in range(SIZE) for step in range(steps)]
    return [sum(each.float() for each in terms) / SIZE for terms in zip(*every, strict=True)]


@case
def slices_and_every_kind_of_codec_lose_nothing():
    for codec, dtype, residual in (
        ("int8", torch.float16, "fp32"),
        ("int2", torch.bfloat16, "fp32"),
        ("elias:2", torch.float32, "bf16"),
        ("sign", torch.float32, "fp32"),
        ("topk:0.2", torch.bfloat16, "fp32"),
    ):
        net, how = Tensors(1, dtype).cuda(), pycoll.Compression(codec, residual=residual)
        state = pycoll.torch.state(how, named_parameters=net.named_parameters(), process_group=other_backend())
        with patch.object(slices, "_SLICE_ELEMENTS", 30_000):
            totals = train(net, functools.partial(pycoll.torch.compress_hook, state), 3)
        left = state.state_dict()["residuals"]
        for (name, _), total, wanted in zip(net.named_parameters(), totals, exact(net, 3), strict=True):
            if total.dim() == 2:
                dist.all_reduce(lost := left[name].float() / SIZE)
                total = total + lost
            assert (total - wanted).abs().max() < 0.06, (codec, name)


@case
def a_large_group_sends_messages_with_the_same_result():
    wanted = train(Tensors(1), default_hook("int8"), 2)
    with patch.object(transfers, "_MOST_CONNECTED", 1):
        assert all(map(torch.equal, train(Tensors(1), default_hook("int8"), 2), wanted, strict=True))


@case
def a_checkpoint_s_residuals_arrive_whichever_gpu_has_saved_them():
    """Earlier releases, and other buckets, have given each GPU other elements to encode."""
    net = Tensors(1).cuda()
    state = pycoll.torch.state("int4", named_parameters=net.named_parameters(), process_group=other_backend())
    saved = state.state_dict()
    saved["residuals"] = {
        name: torch.full(p.shape, 0.1 * (RANK + 1)) for name, p in net.named_parameters() if p.dim() == 2
    }
    state.load_state_dict(saved)
    with patch.object(slices, "_SLICE_ELEMENTS", 30_000):
        totals = train(net, functools.partial(pycoll.torch.compress_hook, state), 2, bucket_cap_mb=0.1)
    left = state.state_dict()["residuals"]
    for (name, _), total, wanted in zip(net.named_parameters(), totals, exact(net, 2), strict=True):
        if total.dim() == 2:
            dist.all_reduce(lost := left[name] / SIZE)
            assert (total + lost - wanted - 0.05 * (SIZE + 1)).abs().max() < 1e-4, name
            assert abs(lost.mean()) < 0.02, "it has stayed in the residual"


@case
def the_gpu_follows_the_loss_scale():
    def last_gradients(scales, overflows=None):
        net = Tensors(1)
        model = DistributedDataParallel(net.cuda(), process_group=other_backend())
        state = pycoll.torch.state("int4", named_parameters=net.named_parameters(), process_group=other_backend())
        model.register_comm_hook(state, pycoll.torch.compress_hook)
        scaler = torch.amp.GradScaler("cuda", enabled=any(scales))
        scaler.scale(torch.ones((), device="cuda"))
        for step, scale in enumerate(scales):
            scaler.update(scale)
            model.zero_grad()
            is_infinite = step == overflows and RANK == SIZE - 1
            scaler.scale(model(step) * (torch.inf if is_infinite else 1)).backward()
            assert net.weights[0].grad.isfinite().all() == (step != overflows)
            if step == overflows and not scale:
                state._reducer.store.zero_residuals()
        return [net.weights[0].grad.cpu() / (scale or 1), state.state_dict()["residuals"]["weights.0"]]

    for scales, overflows in ([8.0, 8.0, 32.0, 64.0], None), ([8.0, 8.0, 8.0, 4.0, 8.0], 2):
        came, wanted = (last_gradients(each, overflows) for each in (scales, [None] * len(scales)))
        assert all(map(torch.equal, came, wanted, strict=True)), scales
        dist.all_reduce(kept := came[1].abs().sum())  # A rank has a residual only of what it encodes.
        assert kept > 0


@case
def float16_overflows_no_sooner_than_in_ddp():
    for codec in "fp16", "int8":
        net = Tensors(0, torch.float16)
        net.gradients = lambda rank, step, net=net: [torch.full(each.shape, 6e4).half() for each in net.weights]
        for total in train(net, default_hook(codec), 1):
            assert (total - 6e4).abs().max() < 100, codec


@contextmanager
def warnings_of_pycoll():
    lines, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("pycoll").addHandler(handler)
    try:
        yield lines
    finally:
        logging.getLogger("pycoll").removeHandler(handler)


def stays_dense(circumstance, codec, words):
    wanted = train(Tensors(1), None, 3)
    with circumstance, pretend_rate(3e3):
        with warnings_of_pycoll() as lines:
            assert all(map(torch.allclose, train(Tensors(1), default_hook(codec), 3), wanted, strict=True))
        assert len(lines) == (RANK == 0) and all(words in line for line in lines), lines


@case
def one_rank_lacks_kernels():
    words = f"rank {SIZE - 1} has no CUDA kernels for its GPU; `PYCOLL_CUDA=pypi pip install .`"
    lacking = patch.object(kernel_check, "can_reach", lambda _: RANK < SIZE - 1)
    stays_dense(lacking, "auto", words)
    with lacking:
        raises(pycoll.DeviceError, words, lambda: train(Tensors(1), default_hook("int8"), 1))


@case
def a_graph_is_being_captured():
    capture = patch.object(torch.cuda, "is_current_stream_capturing", lambda: True)
    for codec in "auto", "int8":
        stays_dense(capture, codec, "a CUDA graph")


@case
def a_model_on_the_cpu_has_its_own_communicator():
    if not isinstance(other_backend(), pycoll.torch.ProcessGroup):
        return  # NCCL has no CPU tensors.
    for group in other_backend(), dist.new_group(backend="gloo"):
        model = DistributedDataParallel(nn.Linear(64, 64), process_group=group)
        model.register_comm_hook(
            state := pycoll.torch.state(pycoll.PowerSGD(2), process_group=group), pycoll.torch.compress_hook
        )
        model(torch.ones(64)).sum().backward()
        assert state.communicator and model.module.weight.grad.allclose(torch.ones(64, 64), atol=1e-4)
    state = pycoll.torch.state(pycoll.PowerSGD(2), process_group=other_backend())
    hook = functools.partial(pycoll.torch.compress_hook, state)
    raises(pycoll.InvalidArgument, "encodes an array by itself", lambda: train(Tensors(0), hook, 1))


@case
def ranks_agree_and_nothing_is_lost():
    for codec, dtype, bound in ("int8", torch.float32, 0.05), ("elias:3", torch.bfloat16, 2.0):
        net = Tensors(1, dtype)
        totals = train(net, default_hook(codec), 4, bucket_cap_mb=0.1)
        for total, wanted in zip(totals, exact(net, 4), strict=True):
            assert (total - wanted).abs().max() < (bound if total.dim() == 2 else 0.05), codec
            first = total.clone()
            dist.broadcast(first, 0)
            assert first.equal(total)


@case
def the_backward_pass_does_not_wait_for_a_bucket():
    hook, streams, average = default_hook("int8"), set(), slices.Slices.average
    slices.Slices.average = lambda *given: (streams.add(torch.cuda.current_stream()), average(*given))
    try:
        train(Tensors(1), hook, 1)
    finally:
        slices.Slices.average = average
    assert len(streams) == 1 and torch.cuda.current_stream() not in streams


def with_auto(rate, steps):
    """The sums of the gradients, and what was logged."""
    with warnings_of_pycoll() as lines, pretend_rate(rate):
        return train(Tensors(1), default_hook("auto"), steps), lines


@case
def auto_leaves_a_fast_link_alone():
    views, make = [], FeedbackStore.view
    FeedbackStore.view = lambda store, layout: views.append(len(layout.keys)) or make(store, layout)
    try:
        totals, lines = with_auto(3e11, 3)
    finally:
        FeedbackStore.view = make
    assert all(ours.equal(theirs) for ours, theirs in zip(totals, train(Tensors(1), None, 3), strict=True))
    assert set(views) <= {1}, "only the probe has a residual"
    assert len(lines) == (RANK == 0) and all('trains with codec="none"' in line for line in lines), lines


@case
def auto_compresses_on_a_slow_link():
    totals, lines = with_auto(3e3, 3)
    errors = [(total - wanted).abs().max() for total, wanted in zip(totals, exact(Tensors(1), 3), strict=True)]
    assert 1e-3 < max(errors) < 3
    assert len(lines) == (RANK == 0) and all('trains with codec="elias:2"' in line for line in lines), lines
    assert pycoll.torch.state("auto", process_group=other_backend()).communicator is None


@case
def auto_moves_its_residuals_to_factors_and_back():
    """Nothing is lost, although a quantizer's residual lies otherwise, and has only a share on machines of two GPUs."""
    net = Tensors(1).cuda()
    state = pycoll.torch.state("auto", named_parameters=net.named_parameters(), process_group=other_backend())
    codecs = iter(["int4", "int4", "lowrank:0.5", "lowrank:0.5", "int4", "int4"])
    with patch.object(Reducer, "adapt", lambda reducer, **_: reducer.use(Choice(next(codecs)))):
        totals = train(net, functools.partial(pycoll.torch.compress_hook, state), 6)
    left = state.state_dict()["residuals"]
    for (name, _), total, wanted in zip(net.named_parameters(), totals, exact(net, 6), strict=True):
        if total.dim() == 2:
            dist.all_reduce(lost := left[name] / SIZE)
            assert (total + lost - wanted).norm() < 0.1 * wanted.norm(), name


@case
def the_option_compresses_fsdp():
    def gradient(codec):
        torch.manual_seed(0)
        mesh = dist.device_mesh.DeviceMesh.from_group(other_backend(), "cuda")
        model = fully_shard(nn.Linear(64, 96, bias=False).cuda(), mesh=mesh)
        if codec:
            default_fsdp.compress(model, Option(codec))
        x = torch.rand(64, generator=torch.Generator().manual_seed(RANK)).cuda()
        for _ in range(4):
            model.zero_grad()
            model(x).sum().backward()
        return model.weight.grad.to_local().cpu()

    wanted = gradient(None)
    with pretend_rate(3e3):
        for codec in "int4", "auto":  # Each of at most two roundings is off by less than a seventh of numbers below 1.
            assert 1e-3 < (gradient(codec) - wanted).abs().max() < 2 / 7


@case
def only_tensors_that_differ_are_broadcast():
    group, sent = other_backend(), []
    tensors = [torch.full((20_000,), float(each), device="cuda") for each in (7, RANK)]
    for _ in range(2):
        broadcast_state(group, tensors, sent.append)
    assert list(map(id, sent[0])) == list(map(id, sent[-1])) == [id(tensors[1])]

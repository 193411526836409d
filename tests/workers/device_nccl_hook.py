"""The DDP hook where another backend has the CUDA tensors. That is NCCL if each rank has a real GPU.

Otherwise pycoll's own backend, under another name, stands in for it.
"""

import functools
import logging
import os
from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

import cuda_stand_in
import torch
import torch.distributed as dist
from cuda_stand_in import runtime
from support.cases import RANK, SIZE, Cases, raises
from support.links import pretend_rate
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import pycoll.torch
from pycoll.gradients.store import FeedbackStore
from pycoll.torch import default_fsdp, group_mean, kernel_check
from pycoll.torch.default_hook import DefaultHook, broadcast_state
from pycoll.torch.group import make_group
from pycoll.torch_internals.codec_option import Option

CASES = Cases()
case = CASES.add
counting_case = (lambda function: function) if cuda_stand_in.has_gpu() else case

NODES = os.environ.get("NODES", "0").split(",")
WIDTH = 48  # GPT-2 has 768.
ALLOCATIONS = {"empty", "empty_like", "new_empty", "empty_strided"}


@functools.cache
def other_backend():
    def create(options, _):
        return make_group(options.store, options.group_rank, options.group_size, 60, options.group_id)

    torch.cuda.set_device(RANK % torch.cuda.device_count())
    if dist.is_nccl_available() and torch.cuda.device_count() >= SIZE:
        return dist.new_group(backend="nccl")
    dist.Backend.register_backend("another", create, extended_api=True, devices=["cuda"])
    return dist.new_group(backend="cpu:pycoll,cuda:another")


def default_hook(codec):
    return DefaultHook(other_backend(), Option("PYCOLL_DDP_CODEC", codec))


class Tensors(nn.Module):
    """GPT-2's tensors, with fewer elements. The gradient of each is the argument of forward()."""

    def __init__(self, layers, dtype=torch.float32):
        super().__init__()
        other_backend()  # It selects the GPU.
        self.scaler = torch.amp.GradScaler("cuda", enabled=False)
        shapes = [(1003, WIDTH), (64, WIDTH)]
        for rows, columns in [(1, 3), (1, 1), (1, 4), (4, 1)] * layers:
            shapes += [(rows * WIDTH, columns * WIDTH), (columns * WIDTH,), *[(WIDTH,)] * 2 * (rows < columns)]
        self.weights = nn.ParameterList(torch.ones(shape, dtype=dtype) for shape in [*shapes, (WIDTH,), (WIDTH,)])

    def gradients(self, rank, step):
        numbers = torch.Generator().manual_seed(1000 * step + rank)
        return [torch.randn(each.shape, generator=numbers).to(each.dtype) for each in self.weights]

    def forward(self, step):
        return sum((w * g.cuda()).sum() for w, g in zip(self.weights, self.gradients(RANK, step), strict=True))


def train(net, hook, steps, **settings):
    """The sum of each gradient over the steps."""
    model = DistributedDataParallel(net.cuda(), process_group=other_backend(), **settings)
    if hook:
        model.register_comm_hook(None, lambda _, bucket: hook(bucket))
    totals = [torch.zeros(each.shape) for each in net.weights]
    for step in range(steps):
        model.zero_grad()
        net.scaler.scale(model(step)).backward()
        totals = [total + each.grad.cpu() for total, each in zip(totals, net.weights, strict=True)]
    return totals


def exact(net, steps):
    every = [net.gradients(rank, step) for rank in range(SIZE) for step in range(steps)]
    return [sum(each.float() for each in terms) / SIZE for terms in zip(*every, strict=True)]


class Calls(TorchDispatchMode):
    """Counts what the hook asks of torch and of the group, but not what the group does for it."""

    def __init__(self):
        super().__init__()
        self.counts, self.peers, self.is_inside = Counter(), set(), False

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        name, result = function.overloadpacket.__name__, function(*args, **(kwargs or {}))
        if not (self.is_inside or function.is_view or name in ALLOCATIONS):
            self.counts["waits" if name in ("_local_scalar_dense", "nonzero", "_to_copy") else "kernels"] += 1
            self.counts["touched"] += sum(x.nbytes for x in tree_leaves((args, result)) if isinstance(x, torch.Tensor))
        return result

    def counting(self, collective, sent_to):
        def call(*given, **named):
            self.is_inside, before, sent = True, runtime.launches(), sent_to(*given)
            self.counts["collectives"] += 1
            self.counts["bytes"] += sum(n for rank, n in sent.items() if NODES[rank] != NODES[RANK])
            self.peers.update(sent if collective.__name__ != "all_reduce" else ())
            works = collective(*given, **named)
            for work in works if isinstance(works, list) else [works]:
                work.wait()
            self.counts["kernels"] -= runtime.launches() - before
            self.is_inside = False
            return works

        return call


def calls_of_buckets(net, codec):
    """Of the third pass."""
    hook, buckets, passes = default_hook(codec), [], []
    other = next(rank for rank in range(SIZE) if NODES[rank] != NODES[RANK])
    share = 2 * (len(set(NODES)) - 1) / SIZE  # Each rank's share of what an all-reduce has to send between hosts.
    sent = {
        "all_reduce": lambda x: {other: share * x.nbytes},
        "all_to_all_single": lambda _, x, __, sent, ___: {rank: n * x.itemsize for rank, n in enumerate(sent)},
        "batch_isend_irecv": lambda ops: {op.group_peer: op.tensor.nbytes for op in ops if op.op is dist.isend},
    }

    def counted(bucket):
        counter, before = Calls(), runtime.launches()
        with (
            patch.multiple(dist, **{name: counter.counting(getattr(dist, name), sent[name]) for name in sent}),
            counter,
        ):
            future = hook(bucket)
        counter.counts["kernels"] += runtime.launches() - before
        buckets.append(counter)
        return future

    def from_the_third_pass(bucket):
        future = (counted if len(passes) == 2 else hook)(bucket)
        passes.extend([None] * bucket.is_last())
        return future

    train(net, from_the_third_pass, 3, bucket_cap_mb=0.3)
    assert len(buckets) > 1
    return buckets, share


@counting_case
def a_bucket_takes_few_calls_and_each_byte_crosses_once():
    net = Tensors(12)
    calls, share = calls_of_buckets(net, "int8")
    buckets = [each.counts for each in calls]
    assert len(net.weights) == 148 and len(buckets) > 3
    assert all(each["collectives"] <= 5 and each["kernels"] <= 12 and not each["waits"] for each in buckets), buckets
    sent = torch.tensor(float(sum(each["bytes"] for each in buckets)))
    dist.all_reduce(sent)
    ratio = share * SIZE * sum(each.nbytes for each in net.weights) / float(sent)
    if RANK == 0:
        print(f"{buckets[1]}; {ratio:.2f} times fewer bytes between hosts")
    assert ratio > 3.6  # Vectors are 16 times as large a share here as in GPT-2.
    if NODES == ["0", "0", "1", "1"]:
        assert set().union(*(each.peers for each in calls)) == {RANK ^ 1, RANK ^ 2}


@counting_case
def torch_touches_only_the_vectors_also_with_a_scaler():
    for codec, dtype in ("int8", torch.float32), ("elias:2", torch.bfloat16):
        net = Tensors(6, dtype)
        net.scaler = torch.amp.GradScaler("cuda")
        counts = sum((each.counts for each in calls_of_buckets(net, codec)[0]), Counter())
        touched = counts["touched"] / sum(each.numel() for each in net.weights)
        if RANK == 0:
            print(f"{codec}, {dtype}: torch touches {touched:.2f} bytes an element")
        assert touched < 1 and not counts["waits"], counts


@counting_case
def buckets_make_no_streams():
    hook, calls = default_hook("int8"), Counter()

    def counted(bucket):
        futures = []
        calls.update(runtime.calls_of(lambda: futures.append(hook(bucket))))
        return futures[0]

    train(Tensors(1), hook, 1)  # The first pass makes the side stream.
    train(Tensors(3), counted, 2, bucket_cap_mb=0.03)
    assert calls and not [name for name in calls if "StreamCreate" in name], calls


@counting_case
def memory_grows_by_one_residual():
    def peak(hook, dtype):
        torch.cuda.synchronize()
        before = runtime.memory_bytes()[0]
        net = nn.Sequential(*(nn.Linear(96, 96) for _ in range(32))).to(dtype).cuda()
        model = DistributedDataParallel(net, process_group=other_backend(), bucket_cap_mb=0.01)
        model.register_comm_hook(None, lambda _, bucket: hook(bucket))
        optimizer, scaler = torch.optim.AdamW(net.parameters(), foreach=False), torch.amp.GradScaler("cuda")
        kept.append((model, optimizer))
        for step in range(3):
            if step == 1:  # DDP's first bucket is this whole model, which is too small to have slices.
                torch.cuda.synchronize()
                runtime.memory_bytes(peak=True)
            optimizer.zero_grad()
            scaler.scale(model(torch.ones(1, 96).to(dtype).cuda()).sum()).backward()
            optimizer.step()
        torch.cuda.synchronize()
        return (runtime.memory_bytes(peak=True)[0] - before) / sum(each.numel() for each in net.parameters())

    def dense(bucket):
        return group_mean.start_as_ddp(bucket.buffer(), other_backend()).get_future().then(lambda f: f.value()[0])

    kept = []
    for codec, dtype in ("int8", torch.float32), ("elias:2", torch.bfloat16):
        more = peak(default_hook(codec), dtype) - peak(dense, dtype)
        if RANK == 0:
            print(f"{codec}, {dtype}: {more:.1f} bytes a parameter more")
        assert more <= 5, more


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
        with patch.object(group_mean, "_SLICE", 30_000):
            totals = train(net, functools.partial(pycoll.torch.compress_hook, state), 3)
        left = state.state_dict()["residuals"]
        for (name, _), total, wanted in zip(net.named_parameters(), totals, exact(net, 3), strict=True):
            if total.dim() == 2:
                dist.all_reduce(lost := left[name].float() / SIZE)
                total = total + lost
            assert (total - wanted).abs().max() < 0.06, (codec, name)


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
                state._compressor.store.zero_residuals()
        return [net.weights[0].grad.cpu() / (scale or 1), state.state_dict()["residuals"]["weights.0"]]

    for scales, overflows in ([8.0, 8.0, 32.0, 64.0], None), ([8.0, 8.0, 8.0, 4.0, 8.0], 2):
        came, wanted = (last_gradients(each, overflows) for each in (scales, [None] * len(scales)))
        assert all(map(torch.equal, came, wanted)), scales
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


def stays_dense_or_raises(circumstance, error, words):
    wanted = train(Tensors(1), None, 3)
    with circumstance, pretend_rate(3e3):
        with warnings_of_pycoll() as lines:
            assert all(map(torch.allclose, train(Tensors(1), default_hook("auto"), 3), wanted))
        assert len(lines) == (RANK == 0) and all(words in line for line in lines), lines
        raises(error, words, lambda: train(Tensors(1), default_hook("int8"), 1))


@case
def one_rank_lacks_kernels():
    words = f"rank {SIZE - 1} has no CUDA kernels for its GPU; `PYCOLL_CUDA=pypi pip install .`"
    stays_dense_or_raises(patch.object(kernel_check, "can_reach", lambda _: RANK < SIZE - 1), pycoll.DeviceError, words)


@case
def a_graph_is_being_captured():
    capture = patch.object(torch.cuda, "is_current_stream_capturing", lambda: True)
    stays_dense_or_raises(capture, pycoll.InvalidArgument, "a CUDA graph")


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
    hook, streams, average = default_hook("int8"), set(), group_mean.GroupMean.average
    group_mean.GroupMean.average = lambda *given: (streams.add(torch.cuda.current_stream()), average(*given))
    try:
        train(Tensors(1), hook, 1)
    finally:
        group_mean.GroupMean.average = average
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
def the_option_compresses_fsdp():
    def gradient(codec):
        torch.manual_seed(0)
        mesh = dist.device_mesh.DeviceMesh.from_group(other_backend(), "cuda")
        model = fully_shard(nn.Linear(64, 96, bias=False).cuda(), mesh=mesh)
        if codec:
            default_fsdp.compress(model, Option("PYCOLL_CODEC", codec))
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

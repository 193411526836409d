"""The DDP hook where another backend has the CUDA tensors. That is NCCL if each rank has a real GPU.

Otherwise pycoll's own backend, under another name, stands in for it.
"""

import functools
import logging
import os
from collections import Counter

import cuda_stand_in
import torch
import torch.distributed as dist
from cuda_stand_in import runtime
from support.cases import RANK, SIZE, Cases
from support.links import pretend_rate
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode

import pycoll.torch
from pycoll.gradients.store import FeedbackStore
from pycoll.torch import default_fsdp, group_mean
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
        model(step).backward()
        totals = [total + each.grad.cpu() for total, each in zip(totals, net.weights, strict=True)]
    return totals


def exact(net, steps):
    every = [net.gradients(rank, step) for rank in range(SIZE) for step in range(steps)]
    return [sum(each.float() for each in terms) / SIZE for terms in zip(*every, strict=True)]


class Calls(TorchDispatchMode):
    """Counts what the hook asks of torch and of the group, but not what the group does for it."""

    def __init__(self):
        super().__init__()
        self.counts, self.is_inside = Counter(), False

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        name = function.overloadpacket.__name__
        if not (self.is_inside or function.is_view or name in ALLOCATIONS):
            self.counts["waits" if name in ("_local_scalar_dense", "nonzero", "_to_copy") else "kernels"] += 1
        return function(*args, **(kwargs or {}))

    def counting(self, collective, sent_to):
        def call(*given, **named):
            self.is_inside, before = True, runtime.launches()
            self.counts["collectives"] += 1
            self.counts["bytes"] += sum(n for rank, n in enumerate(sent_to(*given)) if NODES[rank] != NODES[RANK])
            work = collective(*given, **named)
            work.wait()
            self.counts["kernels"] -= runtime.launches() - before
            self.is_inside = False
            return work

        return call


@counting_case
def a_bucket_takes_few_calls_and_each_byte_crosses_once():
    net, hook, buckets = Tensors(12), default_hook("int8"), []
    hosts, real = len(set(NODES)), (dist.all_reduce, dist.all_to_all_single)
    share = 2 * (hosts - 1) / SIZE  # Each rank's share of what an all-reduce has to send between hosts.

    def counted(bucket):
        counter, before = Calls(), runtime.launches()
        other = next(rank for rank in range(SIZE) if NODES[rank] != NODES[RANK])
        dist.all_reduce = counter.counting(real[0], lambda x: [0] * other + [share * x.nbytes])
        dist.all_to_all_single = counter.counting(real[1], lambda _, x, __, sent, ___: [n * x.itemsize for n in sent])
        try:
            with counter:
                future = hook(bucket)
        finally:
            dist.all_reduce, dist.all_to_all_single = real
        counter.counts["kernels"] += runtime.launches() - before
        buckets.append(counter.counts)
        return future

    passes = []

    def from_the_third_pass(bucket):
        future = (counted if len(passes) == 2 else hook)(bucket)
        passes.extend([None] * bucket.is_last())
        return future

    train(net, from_the_third_pass, 3, bucket_cap_mb=0.3)
    assert len(net.weights) == 148 and len(buckets) > 3
    assert all(each["collectives"] <= 5 and each["kernels"] <= 12 and not each["waits"] for each in buckets), buckets
    sent = torch.tensor(float(sum(each["bytes"] for each in buckets)))
    dist.all_reduce(sent)
    ratio = share * SIZE * sum(each.nbytes for each in net.weights) / float(sent)
    if RANK == 0:
        print(f"{buckets[1]}; {ratio:.2f} times fewer bytes between hosts")
    assert ratio > 3.6  # Vectors are 16 times as large a share here as in GPT-2.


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
    lines, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("pycoll").addHandler(handler)
    try:
        with pretend_rate(rate):
            return train(Tensors(1), default_hook("auto"), steps), lines
    finally:
        logging.getLogger("pycoll").removeHandler(handler)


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

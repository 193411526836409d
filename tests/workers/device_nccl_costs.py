"""The calls, bytes and memory of the DDP hook where another backend has the CUDA tensors."""

import os
from collections import Counter
from unittest.mock import patch

import torch
import torch.distributed as dist
from cuda_stand_in import runtime
from support.cases import RANK, SIZE, Cases
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from workers.nccl_model import Tensors, default_hook, other_backend, train

from pycoll.torch.payloads import group_channel, slices

CASES = Cases()
case = CASES.add

NODES = os.environ.get("NODES", "0").split(",")
ALLOCATIONS = {"empty", "empty_like", "new_empty", "empty_strided"}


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
            self.counts.update(["collectives", collective.__name__])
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
        "all_to_all_single": lambda _, x, __, sent, group: {
            dist.get_global_rank(group, rank): n * x.itemsize for rank, n in enumerate(sent) if n
        },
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


@case
def a_bucket_takes_few_calls_and_each_byte_crosses_once():
    net = Tensors(12)
    calls, share = calls_of_buckets(net, "int8")
    buckets = [each.counts for each in calls]
    assert len(net.weights) == 148 and len(buckets) > 3
    assert all(each["collectives"] <= 5 and each["kernels"] <= 13 and not each["waits"] for each in buckets), buckets
    sent = torch.tensor(float(sum(each["bytes"] for each in buckets)))
    dist.all_reduce(sent)
    ratio = share * SIZE * sum(each.nbytes for each in net.weights) / float(sent)
    if RANK == 0:
        print(f"{buckets[1]}; {ratio:.2f} times fewer bytes between hosts")
    assert ratio > 3.6  # Vectors are 16 times as large a share here as in GPT-2.
    if NODES == ["0", "0", "1", "1"]:
        assert set().union(*(each.peers for each in calls)) - {RANK} == {RANK ^ 1, RANK ^ 2}
    assert not any(each["batch_isend_irecv"] for each in buckets)


@case
def torch_touches_only_the_vectors_also_with_a_scaler():
    for codec, dtype in ("int8", torch.float32), ("elias:2", torch.bfloat16):
        net = Tensors(6, dtype)
        net.scaler = torch.amp.GradScaler("cuda")
        counts = sum((each.counts for each in calls_of_buckets(net, codec)[0]), Counter())
        touched = counts["touched"] / sum(each.numel() for each in net.weights)
        if RANK == 0:
            print(f"{codec}, {dtype}: torch touches {touched:.2f} bytes an element")
        assert touched < 1 and not counts["waits"], counts


@case
def buckets_make_no_streams():
    hook, calls = default_hook("int8"), Counter()

    def counted(bucket):
        futures = []
        calls.update(runtime.calls_of(lambda: futures.append(hook(bucket))))
        return futures[0]

    train(Tensors(1), hook, 1)  # The first pass makes the side stream.
    train(Tensors(3), counted, 2, bucket_cap_mb=0.03)
    assert calls and not [name for name in calls if "StreamCreate" in name], calls


@case
def memory_grows_by_the_share_of_one_residual():
    def peak(hook, dtype):
        torch.cuda.synchronize()
        before = runtime.memory_bytes()[0]
        net = nn.Sequential(*(nn.Linear(96, 96) for _ in range(32))).to(dtype).cuda()
        model = DistributedDataParallel(net, process_group=other_backend(), bucket_cap_mb=0.01)
        model.register_comm_hook(None, lambda _, bucket: hook(bucket))
        scaler = torch.amp.GradScaler("cuda")
        kept.append(model)
        for step in range(3):
            if step == 1:  # DDP's first bucket is this whole model, which is too small to have slices.
                torch.cuda.synchronize()
                runtime.memory_bytes(peak=True)
            model.zero_grad()
            scaler.scale(model(torch.ones(1, 96).to(dtype).cuda()).sum()).backward()
        torch.cuda.synchronize()
        return (runtime.memory_bytes(peak=True)[0] - before) / sum(each.numel() for each in net.parameters())

    def dense(bucket):
        return group_channel.start_as_ddp(bucket.buffer(), other_backend()).get_future().then(lambda f: f.value()[0])

    kept = []
    for codec, dtype in ("int8", torch.float32), ("elias:2", torch.bfloat16):
        more = peak(default_hook(codec), dtype) - peak(dense, dtype)
        if RANK == 0:
            print(f"{codec}, {dtype}: {more:.1f} bytes a parameter more")
        assert more <= (3 if NODES == ["0", "0", "1", "1"] else 5), more


@case
def messages_reuse_their_buffers():
    """All that a message has used stays allocated here, as it does under NCCL while the host runs ahead."""
    held, totals, hook, post = {}, [], default_hook("int8"), dist.all_to_all_single

    def hold(*given, **named):
        held.update({each.untyped_storage().data_ptr(): each.untyped_storage() for each in given[:2]})
        return post(*given, **named)

    def counted(bucket):
        future = hook(bucket)
        held.pop(bucket.buffer().untyped_storage().data_ptr(), None)
        if bucket.is_last():
            totals.append(sum(map(len, held.values())))
            if len(totals) == 3:  # DDP has rebuilt its buckets, and the buffers have grown to fit all of them.
                held.clear()
        return future

    most = 200_000  # The model's gradients have 317,000 bytes.
    with patch.object(dist, "all_to_all_single", hold), patch.object(slices, "_BUFFER_BYTES", most):
        train(Tensors(1), counted, 5)
    assert 0 < totals[-1] <= 1.4 * most, totals  # Slices are rounded up to whole blocks, which counts at this size.

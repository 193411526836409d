"""DDP and its hooks with a model on a CUDA device, over pycoll; see test_device_training.py."""

import cuda_stand_in
import torch
import torch.distributed as dist
from support.cases import RANK, SIZE, Cases, raises
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP

import pycoll.torch
from pycoll import Compression
from pycoll.codec import Int8, TopK
from pycoll.codec.powersgd import PowerSGD
from pycoll.torch.group import make_group
from pycoll.torch.payloads.group_channel import GroupChannel
from pycoll.training.gradients.bucket import Bucket
from pycoll.training.gradients.feedback_rule import rule_for
from pycoll.training.gradients.layout import FlatLayout
from pycoll.training.gradients.reducer import Reducer

CASES = Cases()
case = CASES.add
WIDTH = 40


def train(device, hook=None, **settings):
    torch.manual_seed(3)
    net = nn.Sequential(nn.Linear(WIDTH, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 2)).to(device)
    model = DDP(net, **settings)
    if hook:
        model.register_comm_hook(*hook())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, foreach=False)
    for step in range(4):
        x = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(100 * step + RANK))
        optimizer.zero_grad()
        model(x.to(device)).square().mean().backward()
        optimizer.step()
    return [p.detach().cpu() for p in model.parameters()]


def same_as_on_the_cpu(**how):
    for x, y in zip(train("cpu", **how), train("cuda", **how), strict=True):
        if cuda_stand_in.has_gpu():  # which multiplies matrices in another order
            torch.testing.assert_close(x, y, rtol=1e-3, atol=1e-4)
        else:
            assert torch.equal(x, y)


@case
def ddp():
    same_as_on_the_cpu(bucket_cap_mb=0.01)
    same_as_on_the_cpu(find_unused_parameters=True)


@case
def ddp_in_symmetric_memory():
    hook = pycoll.torch.allreduce_hook
    same_as_on_the_cpu(hook=lambda: (pycoll.torch.SharedBuckets(), hook), gradient_as_bucket_view=True)


@case
def ddp_compressed():
    for codec in (Int8(), TopK(0.05, exact=True)):
        same_as_on_the_cpu(hook=lambda codec=codec: (pycoll.torch.state(codec=codec), pycoll.torch.compress_hook))


@case
def ddp_compressed_by_another_backend():
    """Which is pycoll by another name: NCCL needs a GPU a rank."""

    def create(options, _):
        return make_group(options.store, options.group_rank, options.group_size, 60, options.group_id)

    dist.Backend.register_backend("another", create, extended_api=True, devices=["cuda"])
    group = dist.new_group(backend="cpu:pycoll,cuda:another")

    def hook(**settings):
        # Vectors that stay exact would leave gaps among the other backend's blocks.
        state = pycoll.torch.state(codec=Compression(Int8(), dense_vectors=False, dense_below=0), **settings)
        assert (state.communicator is None) == bool(settings)
        return state, pycoll.torch.compress_hook

    theirs = train("cuda", lambda: hook(process_group=group), process_group=group, bucket_cap_mb=0.01)
    for x, y in zip(train("cuda", hook, bucket_cap_mb=0.01), theirs, strict=True):
        assert torch.equal(x, y)
    for kind, words, codec in (
        (pycoll.MismatchError, ") on rank 0 and Compression(codec=Int8", Int8() if RANK else TopK(0.1)),
        (pycoll.InvalidArgument, "another backend needs a codec that", PowerSGD() if RANK else Int8()),
    ):
        raises(kind, words, lambda codec=codec: pycoll.torch.state(codec=codec, process_group=group))


def group_mean(codec, like):
    """Returns a function that averages gradients in a step, and their residual."""
    reducer = Reducer(Compression(codec), GroupChannel(dist.group.WORLD, like.device))
    view = reducer.store.view(FlatLayout.without_gaps([like]))
    return lambda gradients, step: reducer.start(Bucket(gradients, view, step=step), wait=True), view.residual


@case
def means_by_any_group():
    """Payloads that the group carries have the bits of pycoll's own, and what is left out is kept."""
    count = 1000 + SIZE // 2
    x = torch.randn(count, generator=torch.Generator().manual_seed(RANK)).cuda()
    for codec in (Int8(), Int8(rounding="stochastic")):
        feedback = pycoll.Feedback(count)
        feedback._set_rule(*rule_for(codec))
        average, residual = group_mean(codec, x)
        for step in range(3):
            wanted, got = x.clone(), x.clone()
            dist.group.WORLD.communicator.allreduce(wanted, "avg", codec=codec, feedback=feedback, step=step)
            average([got[:300].view(10, 30), got[300:]], step)
            assert torch.equal(got, wanted), (codec, step)
            assert torch.equal(residual.cpu(), torch.from_numpy(feedback.residual))
    (average, residual), total = group_mean(TopK(0.1), x), torch.zeros_like(x)
    for step in range(5):
        mean = x.clone()
        average([mean], step)
        assert 0 < mean.count_nonzero() <= 0.15 * count * SIZE
        total += mean
    left = residual.clone()
    dist.all_reduce(left, dist.ReduceOp.AVG)
    dist.all_reduce(x, dist.ReduceOp.AVG)
    torch.testing.assert_close(total + left, 5 * x, rtol=1e-5, atol=1e-5)


@case
def futures_make_streams_wait():
    x = torch.full((1000,), RANK + 1.0, device="cuda")
    kept = torch.zeros_like(x)

    def keep(done):
        torch.cuda._sleep(50_000_000)
        return kept.copy_(done.value()[0])

    future = dist.all_reduce(x, async_op=True).get_future().then(keep)
    with torch.cuda.stream(torch.cuda.Stream()):
        assert future.wait().sum().item() == 1000 * SIZE * (SIZE + 1) / 2


@case
def several_backends():
    """Tensors go to the backend that has their kind of device; `fake` is one that does nothing."""
    from torch.testing._internal.distributed import fake_pg  # noqa: F401  it makes itself known

    for backends, on_device in (
        ("cpu:pycoll,cuda:pycoll", SIZE),
        ("cuda:fake,cpu:pycoll", 1),
        ("cpu:pycoll,cuda:fake", 1),
    ):
        group = dist.new_group(backend=backends)
        for device, wanted in (("cpu", SIZE), ("cuda", on_device)):
            x = torch.ones(3, device=device)
            dist.all_reduce(x, group=group)
            dist.all_reduce(x, dist.ReduceOp.MAX, group=group, async_op=True).wait()
            assert x.tolist() == [wanted] * 3, (backends, device)
        dist.destroy_process_group(group)


@case
def fully_sharded():
    def run(device, compresses):
        torch.manual_seed(3)
        model = nn.Sequential(nn.Linear(WIDTH, 64), nn.Tanh(), nn.Linear(64, 2)).to(device)
        for part in (model[0], model[2], model):
            fully_shard(part, mesh=dist.device_mesh.DeviceMesh.from_group(dist.group.WORLD, device))
        if compresses:
            pycoll.torch.compress_fsdp(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
        for step in range(3):
            x = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(100 * step + RANK))
            optimizer.zero_grad()
            model(x.to(device)).square().mean().backward()
            optimizer.step()
        return [p.full_tensor().detach().cpu() for p in model.parameters()]

    for compresses in (False, True)[: 1 if cuda_stand_in.has_gpu() else 2]:  # A GPU's own sums may get other codes.
        for x, y in zip(run("cpu", compresses), run("cuda", compresses), strict=True):
            torch.testing.assert_close(x, y)

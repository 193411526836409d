"""Training on a CUDA device gives the parameters that training on the CPU gives; see test_device_training.py."""

import copy

import cuda_stand_in
import torch
from support.cases import RANK, Cases, comm, raises
from torch import nn

import pycoll
from pycoll import Compression, DiLoCo, DistributedOptimizer, LocalSGD, ShardedOptimizer
from pycoll.codec import Int8, TopK
from pycoll.codec.powersgd import PowerSGD

CASES = Cases()
case = CASES.add
WIDTH, STEPS = 40, 5


def batch(step):
    return torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(100 * step + RANK))


def make_model(device):
    torch.manual_seed(3 + RANK)  # rank 0's is taken
    return nn.Sequential(nn.Linear(WIDTH, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 2)).to(device)


def train(device, wrap, make=torch.optim.SGD, steps=STEPS, **options):
    """The model and the wrapped optimizer after some steps."""
    model = make_model(device)
    # The loops that torch has for CPU tensors: its own for GPUs may add in another order.
    optimizer = wrap(make(model.parameters(), lr=0.1, foreach=False, **options), model.named_parameters())
    for step in range(steps):
        optimizer.zero_grad()
        model(batch(step).to(device)).square().mean().backward()
        optimizer.step()
    return model, optimizer


def same_as_on_the_cpu(wrap, make=torch.optim.SGD, **options):
    on_cpu, first = train("cpu", wrap, make, **options)
    on_device, second = train("cuda", wrap, make, **options)
    for optimizer in (first, second):
        getattr(optimizer, "synchronize", int)() if isinstance(optimizer, (LocalSGD, DiLoCo)) else None
    for (name, x), (_, y) in zip(on_cpu.named_parameters(), on_device.named_parameters(), strict=True):
        assert y.is_cuda
        if not cuda_stand_in.has_gpu():
            assert torch.equal(x, y.cpu()), name
        else:  # a GPU multiplies matrices in another order
            torch.testing.assert_close(x, y.cpu(), rtol=1e-3, atol=1e-4)
    first.close()
    second.close()


@case
def dense():
    for options in ({}, {"momentum": 0.9}, {"make": torch.optim.Adam}):
        same_as_on_the_cpu(DistributedOptimizer, **options)
    same_as_on_the_cpu(lambda *given: DistributedOptimizer(*given, bucket_bytes=1 << 12))


@case
def compressed():
    for codec in (
        Int8(),
        TopK(0.05, exact=True),
        Compression(TopK(0.05, exact=True), momentum=0.5),
        Compression(Int8(), clip_norm=0.1, clip="before", residual="bf16"),
    ):
        same_as_on_the_cpu(lambda *given, codec=codec: DistributedOptimizer(*given, codec=codec))


@case
def rotated():
    how = Compression("elias:1", intra_node=True)
    same_as_on_the_cpu(lambda *given: DistributedOptimizer(*given, codec=how))


@case
def error_reset():
    same_as_on_the_cpu(lambda *given: DistributedOptimizer(*given, error_reset=True), torch.optim.Adam)


@case
def factored():
    """The GPU, or torch in its place, multiplies otherwise than NumPy."""
    ends = []
    for device in ("cpu", "cuda"):
        model, optimizer = train(device, lambda *given: DistributedOptimizer(*given, codec=PowerSGD(2)))
        ends.append([p.detach().cpu() for p in model.parameters()])
        optimizer.close()
    for x, y in zip(*ends, strict=True):
        torch.testing.assert_close(x, y, rtol=1e-3, atol=1e-4)


@case
def low_rank_factors():
    ends = []
    for device in ("cpu", "cuda"):
        model, optimizer = train(device, lambda *given: DistributedOptimizer(*given, codec="lowrank:1"))
        ends.append([p.detach().cpu() for p in model.parameters()])
        optimizer.close()
    for x, y in zip(*ends, strict=True):  # A product's other rounding can move a factor to the next step of its codec.
        torch.testing.assert_close(x, y, rtol=0, atol=0.01)


@case
def sharded():
    for options in ({}, {"make": torch.optim.Adam}):
        same_as_on_the_cpu(ShardedOptimizer, **options)
    same_as_on_the_cpu(lambda *given: ShardedOptimizer(*given, shard_gradients=True, split="parameters"))
    same_as_on_the_cpu(lambda *given: ShardedOptimizer(*given, codec="int4", weight_codec="int8"))


@case
def clipping_and_checkpoints():
    """In the middle of training everything is saved, and loaded; ranks save what is on their own devices."""

    def run(device, wrap):
        model = make_model(device)
        optimizer = wrap(torch.optim.Adam(model.parameters(), foreach=False), model.named_parameters())
        sharded = isinstance(optimizer, ShardedOptimizer)
        for step in range(4):
            optimizer.zero_grad()
            model(batch(step).to(device)).square().mean().backward()
            if sharded:
                optimizer.clip_grad_norm_(0.1)
            optimizer.step()
            if step == 1:
                state = comm.broadcast_object(optimizer.full_state_dict()) if sharded else optimizer.state_dict()
                optimizer.load_state_dict(copy.deepcopy(state))
        optimizer.close()
        return [p.detach().cpu() for p in model.parameters()]

    codec = Compression(TopK(0.1, exact=True), momentum=0.5, clip_norm=0.1)
    for wrap in (ShardedOptimizer, lambda *given: DistributedOptimizer(*given, codec=codec)):
        for x, y in zip(run("cpu", wrap), run("cuda", wrap), strict=True):
            torch.testing.assert_close(x, y)


@case
def local():
    same_as_on_the_cpu(lambda *given: LocalSGD(*given, sync_every=2))
    same_as_on_the_cpu(lambda *given: DiLoCo(*given, sync_every=4, fragments=2, delay=1, codec=Int8()))


@case
def gradients_come_on_several_streams():
    """A hook runs on the stream on which its parameter was used first; the bucket leaves when all are there."""

    def gradients(device, side=None):
        model = make_model(device)
        if side:
            side.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(side):
                used = [p.view_as(p) for p in model[2].parameters()]  # noqa: F841  as long as it lives, torch remembers
                torch.cuda._sleep(100_000_000)
        optimizer = DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters())
        model(batch(0).to(device)).square().mean().backward()
        optimizer.synchronize()
        return [p.grad.cpu() for p in model.parameters()]

    for _ in range(2):
        for x, y in zip(gradients("cpu"), gradients("cuda", torch.cuda.Stream()), strict=True):
            torch.testing.assert_close(x, y)


@case
def bad_input_is_named():
    split = nn.ModuleList([nn.Linear(2, 2), nn.Linear(2, 2).cuda()])
    text = "parameter '1.weight' is on cuda:0 and '0.weight' on cpu, wanted one device for all"
    plain = torch.optim.SGD(split.parameters(), lr=0.1)
    raises(pycoll.InvalidArgument, text, lambda: DistributedOptimizer(plain, split.named_parameters()))
    model = nn.Linear(2, 2).to("cuda" if RANK else "cpu")
    plain = torch.optim.SGD(model.parameters(), lr=0.1)
    raises(pycoll.MismatchError, "on a CUDA device", lambda: DistributedOptimizer(plain, model.named_parameters()))

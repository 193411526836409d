"""A model under DDP where another backend has the CUDA tensors. That is NCCL if each rank has a real GPU.

Otherwise pycoll's own backend, under another name, stands in for it.
"""

import functools

import torch
import torch.distributed as dist
from cuda_stand_in import has_gpu
from support.cases import RANK, SIZE
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from pycoll.runtime.torch_internals.codec_option import Option
from pycoll.torch.ddp.default_hook import DefaultHook
from pycoll.torch.group import make_group

WIDTH = 48  # GPT-2 has 768.


@functools.cache
def other_backend():
    def create(options, _):
        return make_group(options.store, options.group_rank, options.group_size, 60, options.group_id)

    torch.cuda.set_device(RANK % torch.cuda.device_count())
    if has_gpu() and dist.is_nccl_available() and torch.cuda.device_count() >= SIZE:
        return dist.new_group(backend="nccl")
    dist.Backend.register_backend("another", create, extended_api=True, devices=["cuda"])
    return dist.new_group(backend="cpu:pycoll,cuda:another")


def default_hook(codec):
    return DefaultHook(other_backend(), Option(codec))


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
        # On the mock, an operation costs far more than its elements do.
        weights, gradients = (
            torch.cat([x.view(-1) for x in each]) for each in (self.weights, self.gradients(RANK, step))
        )
        return (weights * gradients.cuda()).sum()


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

"""The scripts' model. It records the size of its own gradients, from which a codec's error follows."""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn import functional

WIDTH = 72  # A matrix then ends within a block of every codec.
#: The largest element and the norm of each gradient since this was cleared, before any averaging.
local_gradients = []


def local(x):
    x = x.to_local() if isinstance(x, DTensor) else x
    x = x.detach().to_dense()
    return (torch.view_as_real(x) if x.is_complex() else x).to(torch.float64, copy=True)


def _note(gradient):
    local_gradients.append((float(local(gradient).abs().max()), float(local(gradient).norm())))


def watched(parameter, x):
    if isinstance(parameter, DTensor) and not isinstance(x, DTensor):  # It is replicated, under dp_mesh_dims.
        parameter = parameter.to_local()
    weight = parameter * 1
    if weight.requires_grad:
        weight.register_hook(_note)
    return weight


class Linear(nn.Linear):
    def forward(self, x):
        weight = watched(self.weight, x)
        return functional.linear(x.to(weight.dtype), weight, watched(self.bias, x).to(weight.dtype))


class Sum(torch.autograd.Function):
    """Tensor parallelism by hand sums the outputs of its shards, and the gradients of their inputs."""

    @staticmethod
    def forward(context, x, group, is_forward):
        context.group, x = None if is_forward else group, x.clone()
        if is_forward:
            dist.all_reduce(x, group=group)
        return x

    @staticmethod
    def backward(context, gradient):
        return Sum.apply(gradient, context.group, context.group is not None), None, None


class Block(nn.Module):
    group = None  # If it is set, `up` and `down` are this rank's shards.

    def __init__(self, kinds, dtype):
        super().__init__()
        inner = 30 * WIDTH if "large" in kinds else WIDTH  # That is more than DDP's first bucket.
        self.first, self.up, self.down = Linear(WIDTH, WIDTH), Linear(WIDTH, inner), Linear(inner, WIDTH)
        self.last = Linear(WIDTH, WIDTH)
        self.table = nn.Embedding(WIDTH, WIDTH, sparse=True) if "sparse" in kinds else None
        self.register_buffer("seen", torch.zeros(128, WIDTH))
        self.to(dtype)
        if "tied" in kinds:
            self.last.weight = self.first.weight
        self.up.weight.requires_grad_("frozen" not in kinds)
        further = {
            "complex": torch.randn(WIDTH, WIDTH, dtype=torch.cfloat),
            "float64": torch.randn(WIDTH, WIDTH, dtype=torch.float64),
            "channels_last": torch.randn(WIDTH, 8, 3, 3, dtype=dtype).to(memory_format=torch.channels_last),
            "embedding": torch.randn(301, WIDTH, dtype=dtype),
            "unused": torch.randn(WIDTH, WIDTH, dtype=dtype),
            "tiny": torch.randn(1, dtype=dtype),
        }
        self.further = nn.ParameterDict({kind: value / 8 for kind, value in further.items() if kind in kinds})

    def forward(self, x, uses_all):
        self.seen[0] += x.detach()[0] * self.training
        x = self.first(x)
        if self.group:
            x = x + Sum.apply(self.down(self.up(Sum.apply(x, self.group, False)).tanh()), self.group, True)
        else:
            x = x + self.down(self.up(x).tanh())
        for kind, parameter in self.further.items():
            if kind == "embedding":
                x = x + watched(parameter, x)[x.argmax(1)]
            elif kind == "tiny":
                x = x + watched(parameter, x) / 16
            elif kind != "unused" or uses_all:
                x = x + torch.real(x.to(parameter.dtype) @ watched(parameter, x).flatten(1)).to(x.dtype)
        return self.last(x + self.table(x.argmax(1)) if self.table else x).clone()


class Activation(nn.Module):
    def forward(self, x, uses_all):
        return x.tanh()


class Model(nn.Module):
    def __init__(self, script):
        super().__init__()
        kinds = script.parameters
        self.blocks = nn.ModuleList([Block(kinds - {"large"}, script.dtype), Activation(), Block(kinds, script.dtype)])

    def forward(self, x, uses_all):
        for block in self.blocks:
            x = block(x, uses_all)
        return x

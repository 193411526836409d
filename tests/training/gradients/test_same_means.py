"""Every front end has the bits of a direct collective with error feedback, if it is given the same bucket."""

import importlib
import sys
import types
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from support.launch import run_group
from support.sum_order import regrouped

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # Optimizers import it, which each forked rank would do anew.
pytest.importorskip("torch.distributed.fsdp")
from torch.distributed.device_mesh import init_device_mesh  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402

import pycoll  # noqa: E402
import pycoll.torch  # noqa: E402
from pycoll.torch.ddp.compression_hook import HookState  # noqa: E402
from pycoll.training.gradients.auto.auto_codec import STOCHASTIC  # noqa: E402
from pycoll.training.gradients.auto.candidates import AVERAGING  # noqa: E402
from pycoll.training.gradients.feedback_rule import encoding_for  # noqa: E402

LOW_RANK = "lowrank:0.5"
RANKS, SHAPE, STEPS = 2, (256, 128), 3
CODECS = {
    **{choice.codec: pycoll.Compression(choice.codec) for choice in AVERAGING[1:]},
    **{f"stochastic {name}": pycoll.Compression(codec, feedback=False) for name, codec in STOCHASTIC.items()},
    LOW_RANK: pycoll.Compression(LOW_RANK),
}


def gradients(comm):
    return [torch.randn(SHAPE, generator=torch.Generator().manual_seed(10 * step + comm.rank)) for step in range(STEPS)]


class Layer(torch.nn.Module):
    """Its input is its gradient."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(SHAPE))

    def forward(self, gradient):
        return (self.weight * gradient).sum()


def direct(comm, compression, collective):
    feedback, means = pycoll.Feedback(torch.zeros(SHAPE) if compression.feedback else None), []
    for step, gradient in enumerate(gradients(comm)):
        means.append(collective(gradient, op="avg", **encoding_for(compression, feedback, step)))
    return means


def trained(comm, layer, model, optimizer=None):
    means = []
    for gradient in gradients(comm):
        (optimizer or layer).zero_grad()
        model(gradient).backward()
        if optimizer:
            optimizer.synchronize()
        mean = layer.weight.grad
        means.append(mean.full_tensor().clone() if hasattr(mean, "full_tensor") else mean.clone())
        if optimizer:
            optimizer.step()
    return means


def wrapper(comm, compression, kind=pycoll.DistributedOptimizer):
    layer = Layer()
    optimizer = kind(torch.optim.SGD(layer.parameters(), 0.1), layer.named_parameters(), comm, codec=compression)
    return trained(comm, layer, layer, optimizer)


def sharded(comm, compression):
    return wrapper(comm, compression, pycoll.ShardedOptimizer)


def hook(comm, compression):
    model = torch.nn.parallel.DistributedDataParallel(layer := Layer())
    model.register_comm_hook(pycoll.torch.state(compression), pycoll.torch.compress_hook)
    return trained(comm, layer, model)


def hook_over_the_process_group(comm, compression):
    with mock.patch.object(HookState, "_travels_by", return_value=True):
        return hook(comm, compression)


def fsdp(comm, compression, mesh=(1, RANKS)):
    layer = fully_shard(Layer(), mesh=init_device_mesh("cpu", mesh, mesh_dim_names=("replicas", "shards")))
    pycoll.torch.compress_fsdp(layer, compression, None)
    return trained(comm, layer, layer)


def hsdp(comm, compression):
    return fsdp(comm, compression, (RANKS, 1))


def keras(comm, compression):
    """Its gradients' module needs no Keras, which the package's own module would import."""
    package = types.ModuleType("pycoll.keras")
    package.__path__ = [str(Path(pycoll.__file__).with_name("keras"))]
    sys.modules.setdefault("pycoll.keras", package)
    mean = importlib.import_module("pycoll.keras.gradients").GradientMean(compression, False)
    mean.connect(comm)
    means = [np.empty(SHAPE, np.float32) for _ in range(STEPS)]
    for gradient, out in zip(gradients(comm), means, strict=True):
        mean.average({0: gradient.numpy()}, {0: out}, 1.0, is_update=True)
    return list(map(torch.from_numpy, means))


@pytest.mark.parametrize("codec", CODECS)
def test_front_ends_agree(tmp_path, codec):
    compression = CODECS[codec]

    def body(comm):
        comm = regrouped(comm, tmp_path / "group", nodes="01")

        def scatter_and_gather(gradient, **options):
            return comm.allgather(comm.reduce_scatter(gradient.view(-1), **options)).view(SHAPE)

        front_ends = {comm.allreduce: [wrapper, hook, hook_over_the_process_group]}
        if codec != LOW_RANK:  # The others refuse it.
            front_ends[comm.allreduce] += [hsdp, keras]
            front_ends[scatter_and_gather] = [sharded, fsdp]
        exact = [comm.allreduce(gradient, "avg") for gradient in gradients(comm)]
        for collective, those in front_ends.items():
            wanted = direct(comm, compression, collective)
            assert not any(map(torch.equal, wanted, exact, strict=True))
            differing = [
                each.__name__
                for each in those
                if not all(map(torch.equal, each(comm, compression), wanted, strict=True))
            ]
            assert not differing

    run_group(RANKS, body, 120, backend="gloo")

"""script_for_nccl.py CASE...: runs scripts that name "nccl" on emulated hosts with the CUDA mock, under PYCOLL_CODEC.

Each case has its own ranks, which are forks of this process, so that all share the imports.
"""

import contextlib
import os
import runpy
import socket
import sys
import tempfile
from pathlib import Path

import torch
import torch._dynamo
import torch.distributed as dist
from support.namespaces import run_on_hosts
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import pycoll.torch.ddp.default_hook
import pycoll.torch.fsdp.default_fsdp  # noqa: F401 (each rank would import them)
from pycoll.runtime.monitor.journal import journal
from pycoll.torch.ddp.compression_hook import HookState
from pycoll.torch.group import make_group
from pycoll.torch.nccl_replacement import NcclReplacement

EXAMPLE = Path(__file__).parents[2] / "examples" / "gpu_ddp.py"
RECORD = "patient 4711, positive"


def on_hosts(places, body, **env):
    def rank(number):
        here = places.count(places[number])
        os.environ.update(env, LOCAL_RANK=str(number % here), LOCAL_WORLD_SIZE=str(here), GLOO_SOCKET_IFNAME="eth0")
        body(number)

    run_on_hosts(places, rank)


def stand_in_for_nccl():
    """Within a machine, a group of pycoll's plain class then has NCCL's place."""

    def create(options, _):
        store = dist.PrefixStore(str(options.global_ranks_in_group), options.store)
        return make_group(store, options.group_rank, options.group_size, 60, options.group_id)

    dist.Backend.register_backend("nccl", create, extended_api=True, devices=["cuda"])


# ---- What the packets show


def readable(train):
    """Runs train(), which returns a model. Returns whether this host's packets show weights, gradients and a pickle."""
    tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.htons(3))
    tap.setsockopt(socket.SOL_SOCKET, 33, 1 << 28)  # SO_RCVBUFFORCE
    tap.bind(("eth0", 0))
    sent, wrap = {}, nn.parallel.DistributedDataParallel.__init__

    def watched(model, module, *given, **named):
        first = next(module.parameters())
        first.data += dist.get_rank()  # Equal weights would not be sent.
        wrap(model, module, *given, **named)
        sent["weights"] = first.detach().cpu()
        bias = list(module.parameters())[1]  # No codec changes a vector's gradient.
        bias.register_post_accumulate_grad_hook(lambda _: sent.update(gradient=bias.grad.cpu()))
        dist.broadcast_object_list([RECORD])

    nn.parallel.DistributedDataParallel.__init__ = watched
    train()
    seen = bytearray()
    with contextlib.suppress(BlockingIOError):
        while True:
            seen += tap.recv(1 << 17)
    assert len(seen) > sent["weights"].nbytes
    found = [
        any(row.tobytes() in seen for row in sent[name].numpy().reshape(-1, 8)) for name in ("weights", "gradient")
    ]
    return [*found, RECORD.encode() in seen]


def check_packets(train):
    """A second run keeps a stand-in for NCCL, in plaintext, to show that the capture would find the data."""

    def replaced(_):
        assert readable(train) == [False] * 3

    def in_plaintext(_):
        stand_in_for_nccl()
        assert readable(train) == [True] * 3

    on_hosts((0, 1), replaced)
    on_hosts((0, 1), in_plaintext, PYCOLL_SECURE="0", PYCOLL_LOSSLESS="off")


def the_example():
    check_packets(lambda: runpy.run_path(str(EXAMPLE)))


def trainer():
    from transformers import Trainer, TrainingArguments

    class Model(nn.Linear):
        def forward(self, input_ids):
            return {"loss": super().forward(input_ids).square().mean()}

    def train():
        with tempfile.TemporaryDirectory() as folder:
            options = TrainingArguments(folder, max_steps=2, optim="sgd", save_strategy="no", disable_tqdm=True)
            Trainer(Model(32, 32), options, train_dataset=[{"input_ids": x} for x in torch.randn(32, 32)]).train()
        assert dist.get_backend() == "nccl" and options.device.type == "cuda"

    check_packets(train)


def lightning():
    import lightning as pl

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(32, 32)

        def training_step(self, x):
            return self.layer(x).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def train():
        os.environ.update(TORCHELASTIC_RUN_ID="test", GROUP_RANK=os.environ["RANK"])
        quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        fitter = pl.Trainer(accelerator="cuda", strategy="ddp", devices=1, num_nodes=2, max_steps=2, **quiet)
        fitter.fit(Model(), torch.utils.data.DataLoader(torch.randn(32, 32), 8))
        assert dist.get_backend() == "nccl"

    check_packets(train)


# ---- The results of the same script on CPUs


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 4))


def trained(model, device, steps=2):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, foreach=False)
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.arange(128.0).view(2, 64).add(dist.get_rank()).sin().to(device)).square().mean().backward()
        optimizer.step()
    return [each.full_tensor() if hasattr(each, "full_tensor") else each for each in model.parameters()]


def uses(device):
    """Yields the name and the tensors of each use."""
    rank, size = dist.get_rank(), dist.get_world_size()
    x = torch.arange(8.0, device=device) + rank
    for ranks in [0, 1], [1, 2]:
        group = dist.new_group(ranks)
        if rank in ranks:
            assert device.type == "cpu" or isinstance(group, NcclReplacement) == (ranks == [1, 2])
            dist.all_reduce(total := x.clone(), group=group)
            yield f"subgroup {ranks}", [total]
    received = [torch.empty_like(x) for _ in range(2)]
    messages = [dist.P2POp(dist.isend, x, (rank + step) % size) for step in (1, 2)]
    messages += [dist.P2POp(dist.irecv, received[step - 1], (rank - step) % size) for step in (1, 2)]
    for work in dist.batch_isend_irecv(messages):
        work.wait()
    yield "batched messages", received
    dist.barrier(device_ids=[device.index] if device.type == "cuda" else None)
    yield "DDP", trained(nn.parallel.DistributedDataParallel(network().to(device)), device)
    yield "FSDP2", trained(fully_shard(network().to(device), mesh=init_device_mesh(device.type, (size,))), device)
    mesh = init_device_mesh(device.type, (2, 2), mesh_dim_names=("replicate", "shard"))
    assert [isinstance(each, NcclReplacement) for each in mesh.get_all_groups()] == [device.type == "cuda", False]
    yield "HSDP", trained(fully_shard(network().to(device), mesh=mesh), device)


def check_sync_batch_norm(device):
    """torch has its statistics only for real GPUs, so these are the same in plain operations."""

    def stats(x, eps):
        return x.mean(0), (x.var(0, correction=0) + eps).rsqrt()

    def gather_stats(x, means, invstds, running_mean, running_var, momentum, eps, counts):
        mean = means.mean(0)
        return mean, ((invstds**-2 + means**2).mean(0) - mean**2).rsqrt()

    def backward_reduce(dy, x, mean, invstd, *_):
        return dy.sum(0), (dy * (x - mean)).sum(0), (dy * (x - mean) * invstd).sum(0), dy.sum(0)

    def backward(dy, x, mean, invstd, weight, sum_dy, sum_dy_xmu, counts):
        return (dy - (sum_dy + (x - mean) * invstd**2 * sum_dy_xmu) / counts.sum()) * invstd * weight

    torch.batch_norm_stats, torch.batch_norm_gather_stats_with_counts = stats, gather_stats
    torch.batch_norm_elemt = lambda x, weight, bias, mean, invstd, eps: (x - mean) * invstd * weight + bias
    torch.batch_norm_backward_reduce, torch.batch_norm_backward_elemt = backward_reduce, backward
    rows = slice(2 * dist.get_rank(), 2 * dist.get_rank() + 2)
    whole = torch.arange(24.0).view(8, 3).sin().requires_grad_()
    own = whole[rows].detach().to(device).requires_grad_()
    nn.BatchNorm1d(3)(whole).pow(3).sum().backward()
    nn.SyncBatchNorm(3, device=device)(own).pow(3).sum().backward()
    torch.testing.assert_close(own.grad.cpu(), whole.grad[rows], atol=1e-4, rtol=1e-4)


def what_gpu_scripts_use():
    def body(rank):
        stand_in_for_nccl()
        results = []
        torch.cuda.set_device(gpu := torch.device("cuda", rank))
        for backend, device in ("gloo", torch.device("cpu")), ("nccl", gpu):
            store = dist.FileStore(f"{folder}/{backend}")
            options = {"device_id": gpu} if device == gpu else {}
            dist.init_process_group(backend, store=store, rank=rank, world_size=4, **options)
            results.append({name: [x.detach().cpu() for x in tensors] for name, tensors in uses(device)})
            if device == gpu:
                check_sync_batch_norm(gpu)
                torch.cuda._sleep(10**7)
                dist.barrier()
                assert torch.cuda.current_stream().query()
            dist.destroy_process_group()
        torch.testing.assert_close(*results, atol=0, rtol=0)

    with tempfile.TemporaryDirectory() as folder:
        on_hosts((0, 0, 1, 1), body)


def a_step_on_a_distant_link():
    """It makes as many calls as the CPU's step, and sends no more bytes."""

    def body(rank):
        counts = []
        for backend, device in ("gloo", "cpu"), ("nccl", "cuda"):
            dist.init_process_group(backend, store=dist.FileStore(f"{folder}/{backend}"), rank=rank, world_size=4)
            known = set(journal().systems)
            trained(model := nn.parallel.DistributedDataParallel(network().to(device)), device)
            (state,) = (each for each in set(journal().systems) - known if isinstance(each, HookState))
            before = state.stats()
            trained(model, device)
            counts += [state.stats()[name] - before[name] for name in ("operations", "wire_bytes")]
            dist.destroy_process_group()
        cpu_calls, cpu_bytes, gpu_calls, gpu_bytes = counts
        assert 0 < gpu_calls == cpu_calls and 0 < gpu_bytes <= cpu_bytes, counts

    with tempfile.TemporaryDirectory() as folder:
        on_hosts((0, 1, 2, 3), body, PYCOLL_LINK="20Mbit/s,150ms")


def local_steps():
    """Two hosts of two GPUs end with one model, which is that of CPUs but for the rounding of its matrix products."""

    def body(rank):
        stand_in_for_nccl()
        results = []
        torch.cuda.set_device(gpu := torch.device("cuda", rank))
        for backend, device in ("gloo", torch.device("cpu")), ("nccl", gpu):
            dist.init_process_group(backend, store=dist.FileStore(f"{folder}/{backend}"), rank=rank, world_size=4)
            weights = trained(nn.parallel.DistributedDataParallel(network().to(device)), device, steps=7)
            dist.all_gather_object(every := [None] * 4, own := [each.detach().cpu() for each in weights])
            torch.testing.assert_close(every, [own] * 4, atol=0, rtol=0)
            results.append(own)
            dist.destroy_process_group()
        assert not any(map(torch.equal, results[0], network().parameters(), strict=True))
        torch.testing.assert_close(*results, atol=1e-5, rtol=0)

    with tempfile.TemporaryDirectory() as folder:
        on_hosts((0, 0, 1, 1), body)


if __name__ == "__main__":
    for case in sys.argv[1:]:
        globals()[case]()
        print(case, "ok", flush=True)

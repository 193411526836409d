"""A backward pass of DDP over NCCL: plain, with torch's fp16 and PowerSGD hooks, and with pycoll's hook, in turn.

The ranks are on one machine, where no codec can pay. So this shows what each hook costs, and not what it saves.
"""

import tempfile
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import cuda_stand_in
from support.devices import has_cuda_torch

from .figures import Figure, skip
from .ranks import TIMEOUT, Ranks
from .timing import TINY

LAYERS, WIDTH = (2, 64) if TINY else (32, 2048)  # GPT-2 has about as many parameters.
WARM_UP = 4  # DDP has rebuilt its buckets by then, and PowerSGD has begun.
# The first is plain DDP. A gradient may be so far from the exact mean, relative to its length.
ERRORS = {
    "NCCL": 1e-5,
    "torch's fp16": 0.01,
    "torch's PowerSGD, rank 4": 0.05,
    "int8": 0.05,
    "int4": 0.3,
    "elias:2": 0.8,
}


def start_group(ranks: Ranks, folder: str) -> None:
    """On the mock, pycoll's backend under another name stands for NCCL."""
    import torch
    import torch.distributed as dist

    from pycoll.torch.group import make_group

    def create(options: Any, _: Any) -> Any:
        return make_group(options.store, options.group_rank, options.group_size, TIMEOUT, options.group_id)

    torch.cuda.set_device(ranks.device)
    if TINY:
        dist.Backend.register_backend("another", create, extended_api=True, devices=["cuda"])
    store, timeout = Path(ranks.comm.broadcast_object(folder), "store").as_uri(), timedelta(seconds=TIMEOUT)
    backend = "cpu:pycoll,cuda:another" if TINY else "nccl"
    dist.init_process_group(backend, store, rank=ranks.comm.rank, world_size=ranks.comm.size, timeout=timeout)


def backward_pass(ranks: Ranks, name: str) -> Callable[[], None]:
    """A call of it, whose gradients were right once. Each has rank 1, so that PowerSGD can be checked too."""
    import torch
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

    import pycoll.torch

    class Layers(torch.nn.ModuleList):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return torch.stack([layer(x) for layer in self])

    torch.manual_seed(0)
    net = Layers(torch.nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)).cuda()
    x, errors = torch.randn(WIDTH).cuda(), torch.randn(LAYERS, WIDTH).cuda()
    model = torch.nn.parallel.DistributedDataParallel(net)
    if "fp16" in name:
        model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif "PowerSGD" in name:
        model.register_comm_hook(
            powerSGD_hook.PowerSGDState(None, 4, start_powerSGD_iter=2), powerSGD_hook.powerSGD_hook
        )
    elif name != "NCCL":
        model.register_comm_hook(pycoll.torch.state(name), pycoll.torch.compress_hook)

    def call() -> None:
        model.zero_grad()
        model(x).backward(errors * (ranks.comm.rank + 1))
        torch.cuda.current_stream().synchronize()

    for _ in range(WARM_UP):
        call()
    exact = torch.outer(errors[0], x) * (ranks.comm.size + 1) / 2
    is_right = (net[0].weight.grad - exact).norm() <= ERRORS[name] * exact.norm()
    ranks.refuse(0 if is_right else exact.numel(), f"the gradients of {name}")
    return call


def want_torch() -> None:
    """Skips the step unless torch has CUDA tensors."""
    if TINY and cuda_stand_in.TENSORS.exists():
        cuda_stand_in.install_in_torch()
    elif not has_cuda_torch():
        skip("no torch with CUDA")


def main() -> None:
    want_torch()
    ranks = Ranks()
    if ranks.share_a_gpu and not TINY:
        skip("NCCL refuses several ranks on one GPU")
    with tempfile.TemporaryDirectory(prefix="pycoll-gpu-") as folder:
        start_group(ranks, folder)
        times = ranks.microseconds(*(backward_pass(ranks, name) for name in ERRORS))
    for name, us in zip(ERRORS, times, strict=True):
        ranks.say(
            Figure(f"backward pass of {LAYERS * WIDTH**2:,} parameters, {name}", us, "µs", us / times[0], "NCCL's time")
        )
    ranks.comm.close()


if __name__ == "__main__":
    main()

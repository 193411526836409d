"""What the training benchmarks share: a run on emulated hosts, DDP with its hooks, and a check of the weights."""

import datetime
import json
import os
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

import _pycoll_startup.torch

from .gloo import init_gloo, is_on_gloo
from .hosts import RunFailed, run_forks

_TIMEOUT = datetime.timedelta(minutes=5)


def run(places: Sequence[int], body: Callable[[int], Any], timeout: float, rate: str = "none", delay: str = "") -> Any:
    """run_forks() of ranks that use torch with one thread."""
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)])  # The first optimizer imports for seconds, which the forks are spared.
    return run_forks(places, body, timeout, rate, delay)


def other_port() -> str:
    """Returns a port for torch's store that pycoll.init() does not take."""
    return str(int(os.environ["MASTER_PORT"]) + 10_000)


def start_process_group(backend: str) -> None:
    """Collective. "gloo" is the real one."""
    os.environ.update(GLOO_SOCKET_IFNAME="eth0", MASTER_PORT=other_port())
    if backend == "gloo":
        init_gloo(timeout=_TIMEOUT)
    else:
        dist.init_process_group(backend, timeout=_TIMEOUT)


def start_with(**variables: str) -> None:
    """Collective. It starts as a script for Gloo does under PYCOLL_CODEC or PYCOLL_SYNC_EVERY, which replace Gloo."""
    os.environ.update(variables, GLOO_SOCKET_IFNAME="eth0")
    _pycoll_startup.torch.register()  # torch was imported before the variable was set.
    dist.init_process_group("gloo", timeout=_TIMEOUT)
    if is_on_gloo(dist.group.WORLD):
        raise RuntimeError("wanted pycoll in Gloo's place, but the group is on Gloo; unset PYCOLL_REPLACE_GLOO")


def ddp(
    model: torch.nn.Module, hook: str = "", rank: int = 4, dense_steps: int = 2, *, is_warm: bool = False
) -> torch.nn.Module:
    """DDP with torch's hook "bf16", "fp16" or "powersgd". The last takes a rank, and at least two dense steps.

    is_warm: it starts as if the first broadcast and the dense steps were done, which suits only timings.
    """
    # It has one bucket, because PowerSGD's hook would take all of Gloo's threads for two, and stall.
    wrapped = torch.nn.parallel.DistributedDataParallel(
        model, gradient_as_bucket_view=True, bucket_cap_mb=1 << 14, init_sync=not is_warm
    )
    if hook == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, rank, dense_steps, orthogonalization_epsilon=1e-8)
        state.iter = dense_steps * is_warm
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif hook:
        # Under its own name, DDP refuses the bf16 hook without a GPU, although Gloo sums bfloat16.
        compress = getattr(default_hooks, f"{hook}_compress_hook")
        wrapped.register_comm_hook(None, lambda state, bucket: compress(state, bucket))
    return wrapped


def checksum(weights: Iterable[torch.Tensor]) -> int:
    return zlib.crc32(b"".join(tensor.detach().float().numpy().tobytes() for tensor in weights))


def agreed(results: list[dict[str, Any]]) -> dict[str, Any]:
    """Rank 0's result, without the checksums under "weights". Raises RunFailed if those differ."""
    if len({json.dumps(result.pop("weights")) for result in results}) > 1:
        raise RunFailed("a run failed: its ranks ended with different weights")
    return results[0]

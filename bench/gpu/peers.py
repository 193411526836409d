"""An allreduce by pycoll, torch with Gloo, torch with NCCL and mpi4py, in the same processes and in turn."""

import importlib.util
import tempfile
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import cuda_stand_in
from cuda_stand_in.arrays import TO_DEVICE, TO_HOST
from cuda_stand_in.runtime import call
from harness.gloo import init_gloo
from support.devices import has_cuda_torch

from pycoll.cli.bench.collectives import ALLREDUCE

from .figures import Figure, leave_out
from .ranks import TIMEOUT, Ranks, pinned
from .timing import in_words, size

SIZES = (64 << 20, 8 << 10, 1 << 20)  # that with the target first


def by_mpi4py(ranks: Ranks, count: int) -> Callable[[], Any]:
    """Through pinned memory: MPIs from packages take no memory of a GPU."""
    from mpi4py import MPI

    x = ranks.empty(count, reachable=False)
    x.set(ranks.comm.rank + 1)
    ranks.stream.synchronize()
    host = pinned(count)

    def allreduce() -> None:
        call("cudaMemcpyAsync", host.ctypes.data, x.address, x.nbytes, TO_HOST, ranks.stream.handle)
        ranks.stream.synchronize()
        MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, host)
        call("cudaMemcpyAsync", x.address, host.ctypes.data, x.nbytes, TO_DEVICE, ranks.stream.handle)

    allreduce()
    ranks.refuse(int((x.get() != total(ranks)).sum()), "mpi4py's allreduce")
    return allreduce


def total(ranks: Ranks) -> int:
    return ranks.comm.size * (ranks.comm.size + 1) // 2


def by_torch(ranks: Ranks, backend: str, device: str, count: int) -> Callable[[], Any]:
    import torch
    import torch.distributed as dist

    group = dist.new_group(backend=backend, timeout=timedelta(seconds=TIMEOUT))
    x = torch.full((count,), ranks.comm.rank + 1.0, device=device)

    def allreduce() -> None:
        dist.all_reduce(x, group=group)
        if device != "cpu":
            torch.cuda.current_stream().synchronize()

    allreduce()
    ranks.refuse(int((x != total(ranks)).sum()), f"the allreduce of torch with {backend}")
    x.zero_()  # or sums would grow
    return allreduce


class Others:
    """Who can be measured here."""

    def __init__(self, ranks: Ranks) -> None:
        self.ranks = ranks
        self.contestants: dict[str, Callable[[int], Callable[[], Any]]] = {}
        if importlib.util.find_spec("mpi4py") is None:
            self._leave_out("mpi4py", "it is not installed")
        else:
            self.contestants["mpi4py"] = partial(by_mpi4py, ranks)
        gpu = cuda_stand_in.has_gpu()
        if importlib.util.find_spec("torch") is None or (gpu and not has_cuda_torch()):
            self._leave_out("torch + Gloo and NCCL", "no torch with CUDA")
            return
        device = f"cuda:{ranks.device}" if gpu else "cpu"
        self._begin(ranks, device)
        self.contestants["torch + Gloo"] = partial(by_torch, ranks, "gloo", device)
        if ranks.share_a_gpu:
            self._leave_out("torch + NCCL", "by default it takes one rank for each GPU of a host")
        else:
            self.contestants["torch + NCCL"] = partial(by_torch, ranks, "nccl", device)

    def calls(self, count: int) -> dict[str, Callable[[], Any]]:
        """Of all that can do it; who raises is left out from then on."""
        made = {}
        for name, make in list(self.contestants.items()):
            why = ""
            try:
                made[name] = make(count)
            except Exception as error:
                why = f"{type(error).__name__}: {error}".partition("\n")[0]
            if whys := [each for each in self.ranks.comm.allgather_object(why) if each]:
                self._leave_out(name, whys[0])
                del self.contestants[name]
                made.pop(name, None)
        return made

    def _leave_out(self, name: str, why: str) -> None:
        if self.ranks.comm.rank == 0:
            leave_out(name, why)

    def _begin(self, ranks: Ranks, device: str) -> None:
        import torch

        if device != "cpu":
            torch.cuda.set_device(device)
        self._folder = tempfile.TemporaryDirectory(prefix="pycoll-gpu-")  # rank 0's is used
        store = Path(ranks.comm.broadcast_object(self._folder.name), "store").as_uri()
        timeout = timedelta(seconds=TIMEOUT)
        init_gloo(store, rank=ranks.comm.rank, world_size=ranks.comm.size, timeout=timeout)


def main() -> None:
    ranks = Ranks()
    others = Others(ranks)
    for bytes in SIZES:
        count, what = size(bytes) // 4, f"allreduce, {in_words(size(bytes))}"
        calls = others.calls(count)
        ours, *theirs = ranks.microseconds(ranks.contestant(ALLREDUCE, count), *calls.values())
        ranks.say(Figure(f"{what}, pycoll", ours, "µs"))
        for name, us in zip(calls, theirs, strict=True):
            aimed = (name, bytes) == ("torch + Gloo", 64 << 20)
            ranks.say(Figure(f"{what}, {name}", us, "µs", us / ours, "pycoll's time", "gloo" if aimed else ""))
    ranks.comm.close()


if __name__ == "__main__":
    main()

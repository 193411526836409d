"""Ring and tree all-reduce of CuPy's and torch's arrays over MPI, dense and compressed, beside mpi4py.

Each result must have the bits of the same call on NumPy arrays. The first library that is installed is timed.
"""

import os

os.environ["PYCOLL_TRANSPORT"] = "mpi"

import importlib.util
import itertools
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import cuda_stand_in
import numpy as np
from cuda_stand_in.arrays import DeviceArray
from cuda_stand_in.runtime import call
from support.devices import has_cuda_torch, to_host

from .figures import Figure, skip
from .peers import by_mpi4py
from .ranks import Ranks
from .timing import in_words, size

BYTES = 64 << 20
ALGORITHMS, CODECS = (None, "ring", "tree"), (None, "int8", "topk:0.01")


def libraries(device: int) -> Iterator[tuple[str, Callable[[np.ndarray], Any]]]:
    """Each library's name, and its function that copies an array to the GPU."""
    if not cuda_stand_in.has_gpu():
        yield "the mock", partial(DeviceArray, device=device)
        return
    if importlib.util.find_spec("cupy"):
        yield "CuPy", importlib.import_module("cupy").asarray
    if has_cuda_torch():
        yield "torch", partial(importlib.import_module("torch").as_tensor, device=f"cuda:{device}")


def main() -> None:
    if not importlib.util.find_spec("mpi4py"):
        skip("mpi4py is not installed")
    ranks = Ranks()
    comm = ranks.comm
    host = np.random.default_rng(comm.rank).standard_normal(size(BYTES) // 4, np.float32)
    arrays = {name: (to_device(host), to_device(host)) for name, to_device in libraries(ranks.device)}
    if not arrays:
        skip("neither CuPy nor torch with CUDA is installed")

    def allreduce(library: str, algo: str | None, codec: str | None) -> None:
        x, out = arrays[library]
        comm.allreduce(x, out=out, algo=algo, codec=codec)
        call("cudaDeviceSynchronize")

    timed, peer = next(iter(arrays)), by_mpi4py(ranks, len(host))
    for algo, codec in itertools.product(ALGORITHMS, CODECS):
        name = f"{algo or 'default'} allreduce of {in_words(host.nbytes)}, {codec or 'dense'}"
        wanted = comm.allreduce(host.copy(), algo=algo, codec=codec).view(np.uint32)
        for library, (_, out) in arrays.items():
            allreduce(library, algo, codec)
            ranks.refuse(int((to_host(out).view(np.uint32) != wanted).sum()), f"{name}, of {library}'s arrays")
        ours, theirs = ranks.microseconds(partial(allreduce, timed, algo, codec), peer, rounds=5)
        target = "mpi4py, compressed" if codec else "mpi4py, dense"
        ranks.say(Figure(f"{name}, {timed}", ours, "µs", theirs / ours, "mpi4py's speed", target))
    comm.close()


if __name__ == "__main__":
    main()

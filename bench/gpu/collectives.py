"""pycoll's collectives on arrays of GPUs, and what the memory of one GPU allows if ranks share it."""

from functools import partial

import numpy as np

import pycoll
from pycoll.cli.bench.collectives import ALLGATHER, ALLREDUCE, ALLTOALL, BROADCAST, REDUCE_SCATTER

from .figures import Figure
from .ranks import Ranks
from .timing import KernelClock, in_words, size

ONE_SHOT, LARGE, OTHERS = 8 << 10, 256 << 20, 64 << 20  # LARGE is more than any L2


def copy_gbs(ranks: Ranks, count: int) -> float:
    """Of rank 0's GPU, while the others leave it alone."""
    measured = 0.0
    if ranks.comm.rank == 0:
        x, y = (ranks.empty(count, reachable=False) for _ in range(2))
        ranks.stream.synchronize()
        measured = KernelClock().copy_gbs(x.address, y.address, x.nbytes)
    return float(ranks.comm.broadcast_object(measured))


def allreduces(ranks: Ranks) -> None:
    us = ranks.microseconds(ranks.contestant(ALLREDUCE, size(ONE_SHOT) // 4))[0]
    # Beyond two ranks the target says nothing.
    ranks.say(Figure(f"allreduce, {in_words(size(ONE_SHOT))}", us, "µs", target="one-shot" * (ranks.comm.size == 2)))
    bytes = size(LARGE)
    bandwidth = copy_gbs(ranks, bytes // 4)
    us = ranks.microseconds(ranks.contestant(ALLREDUCE, bytes // 4))[0]
    figure = Figure(f"allreduce, {in_words(bytes)}", us, "µs")
    if ranks.all_on_one_gpu:  # Between GPUs the link is the bound, which may be PCIe.
        # Every rank reads its part of all arrays and writes it into all: all of all arrays once each way.
        bound = 2 * ranks.comm.size * bytes / bandwidth / 1e3
        figure = Figure(figure.what, us, "µs", bound / us, "the HBM bound's speed", "two-shot")
    ranks.say(figure)


def compressed(ranks: Ranks) -> None:
    """Checks each codec's allreduce against the CPU's bits, and times it beside the dense one."""
    codecs = {"int8": pycoll.Int8(), "top-k 1 %": pycoll.TopK(0.01), "tiles 3 %": pycoll.TileTopK(0.03)}
    for bytes in sorted({size(1 << 20), size(OTHERS)}):  # Only the first size's payloads fit the inboxes.
        host = np.random.default_rng(ranks.comm.rank).standard_normal(bytes // 4, np.float32)
        x, out = (ranks.empty(len(host), reachable=False) for _ in range(2))
        x.set(host)
        dense = partial(ranks.comm.allreduce, x, "avg", out=out)
        for name, codec in codecs.items():
            wanted = ranks.comm.allreduce(host.copy(), "avg", codec=codec)
            dense(codec=codec)
            ranks.refuse(int((out.get() != wanted).sum()), f"allreduce with {name}")
        dense_us, *times = ranks.microseconds(dense, *(partial(dense, codec=codec) for codec in codecs.values()))
        for name, us in zip(codecs, times, strict=True):
            ranks.say(Figure(f"allreduce, {in_words(bytes)}, {name}", us, "µs", dense_us / us, "the dense speed"))


def main() -> None:
    ranks = Ranks()
    allreduces(ranks)
    for bytes in (1 << 20, OTHERS):
        for reachable, memory in ((True, "reachable by peers"), (False, "private")):
            us = ranks.microseconds(ranks.contestant(ALLREDUCE, size(bytes) // 4, reachable))[0]
            ranks.say(Figure(f"allreduce, {in_words(size(bytes))}, {memory}", us, "µs"))
    for collective in (REDUCE_SCATTER, ALLGATHER, BROADCAST, ALLTOALL):
        us = ranks.microseconds(ranks.contestant(collective, size(OTHERS) // 4))[0]
        ranks.say(Figure(f"{collective.name}, {in_words(size(OTHERS))}", us, "µs"))
    compressed(ranks)
    ranks.comm.close()


if __name__ == "__main__":
    main()

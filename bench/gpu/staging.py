"""A message between GPUs whose ranks reach each other by MPI alone, beside each of its stages by itself."""

import os

os.environ["PYCOLL_TRANSPORT"] = "mpi"

from functools import partial

from cuda_stand_in.arrays import TO_DEVICE, TO_HOST
from cuda_stand_in.runtime import call

from .figures import Figure
from .ranks import Ranks, pinned
from .timing import in_words, size

BYTES = 64 << 20


def main() -> None:
    ranks = Ranks()
    comm, count = ranks.comm, size(BYTES) // 4
    x, host = ranks.empty(count, reachable=False), pinned(count)
    host[:] = comm.rank + 1

    def send(array: object) -> None:
        comm.send(array, 1) if comm.rank == 0 else comm.recv(array, 0)

    def copy(to: int, source: int, kind: int) -> None:
        call("cudaMemcpyAsync", to, source, x.nbytes, kind, ranks.stream.handle)

    x.set(comm.rank + 1)
    send(x)
    ranks.refuse(int((x.get() != 1).sum()), "a message between GPUs")
    there, back = (x.address, host.ctypes.data, TO_DEVICE), (host.ctypes.data, x.address, TO_HOST)
    stages = {
        "from the GPU": partial(copy, *back),
        "MPI": partial(send, host),
        "to the GPU": partial(copy, *there),
    }
    whole, *alone = ranks.microseconds(partial(send, x), *stages.values())
    for name, us in zip(stages, alone, strict=True):
        ranks.say(Figure(f"{in_words(x.nbytes)} {name}, alone", us, "µs"))
    what = f"{in_words(x.nbytes)} from GPU to GPU over MPI"
    ranks.say(Figure(what, whole, "µs", max(alone) / whole, "the slowest stage's speed", "staging"))
    comm.close()


if __name__ == "__main__":
    main()

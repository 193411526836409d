"""One rank of bench/run.py hosts: "hosts_rank.py 65536,1048576 auto,ring 1.5". Rank 0 prints JSON for each size."""

import itertools
import json
import os
import sys
from contextlib import suppress
from functools import partial

from harness.buffers import Gradients, allocate
from harness.calls import Blocks, Checked
from harness.libraries import Gloo, Library, Mpi4py, Pycoll
from mpi4py import MPI

import pycoll

TURNS = 5


def main(sizes: list[int], algorithms: list[str], seconds: float) -> None:
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "eth0")
    with pycoll.init() as comm, pycoll.Communicator.from_mpi(MPI.COMM_WORLD, transport="tcp") as tcp:
        libraries: dict[str, Library] = {"mpi": Mpi4py(), "pycoll tcp": Pycoll(tcp)}
        with suppress(ImportError):  # There is no torch.
            libraries["gloo"] = Gloo(f"tcp://{comm.hosts[0]}:29511", comm.rank, comm.size)
        libraries |= {f"pycoll {name}": Pycoll(comm, None if name == "auto" else name) for name in algorithms}
        values, numbers = Gradients("numpy-float32", comm.size), itertools.count(1)

        def call(case: Checked) -> None:
            """Sums in place grow, so the input is renewed before they overflow, after which they would compress."""
            if next(numbers) % (100 // comm.size.bit_length()) == 0:
                case.write()
            case.call()

        for nbytes in sizes:
            x, calls, wrong = allocate("numpy-float32", nbytes // 4, None), {}, 0
            for name, library in libraries.items():
                with suppress(pycoll.InvalidArgument):  # The algorithm does not apply, and all ranks refuse it.
                    case = Checked(library, "allreduce", x, x, values)
                    wrong += not case.check()
                    calls[name] = partial(call, case)
                    case.write()
            blocks = Blocks(comm, calls, seconds / TURNS)
            blocks.run([*calls] * TURNS)
            row = {"bytes": nbytes, "wrong": sum(comm.allgather_object(wrong)), "us": blocks.microseconds()}
            if comm.rank == 0:
                print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main([int(size) for size in sys.argv[1].split(",")], sys.argv[2].split(","), float(sys.argv[3]))

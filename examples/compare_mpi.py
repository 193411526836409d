"""An all-reduce beside mpi4py's with the same algorithm, or the bytes and error of codecs. It needs no torch.

    mpirun -n 2 python examples/compare_mpi.py
    mpirun -n 2 python examples/compare_mpi.py --algo ring

Open MPI takes its algorithm when it starts, so each comparison is a job of its own, and prints one row of a table.
The libraries take turns. Inputs are written before each call, and every result is checked. `pycoll bench` measures more
collectives and sizes.
"""

import argparse
import itertools
import os
import statistics
import sys
import time

import numpy as np
from tabulate import tabulate

import pycoll

ROUNDS = 5
# Bytes of the array, and how many calls each library makes in a round.
SIZES = {"1 KiB": (1 << 10, 40), "1 MiB": (1 << 20, 10), "16 MiB": (1 << 24, 2)}
CODECS = ("none", "int8", "topk:0.1", "topk:0.01")
# Parameters of Open MPI's component coll/tuned. Its tree is a reduce and a broadcast on one binary tree, in segments.
OPEN_MPI = {
    "ring": {"allreduce_algorithm": 4},
    "tree": {"allreduce_algorithm": 2, "reduce_algorithm": 4, "bcast_algorithm": 5}
    | dict.fromkeys(("reduce_algorithm_segmentsize", "bcast_algorithm_segmentsize"), 256 << 10),
}


def measure(comm, calls, nbytes, repeats):
    """Microseconds of each call: the median on the rank where that is largest."""
    x = np.empty(nbytes // 4, np.float32)
    times = {name: [] for name in calls}
    factors = itertools.count(1)  # No call can then pass by the result of an earlier one.
    for name, call in [*calls.items()] * ROUNDS:
        for factor in itertools.islice(factors, repeats):
            x.fill(factor * (comm.rank + 1))
            comm.barrier()
            start = time.perf_counter()
            call(x)
            times[name].append(1e6 * (time.perf_counter() - start))
            if not (x == factor * comm.size * (comm.size + 1) // 2).all():
                sys.exit(f"{name} gave a wrong sum on rank {comm.rank}")
    return comm.allreduce(np.array([statistics.median(taken) for taken in times.values()]), "max")


def duration(microseconds):
    return f"{microseconds:.1f} µs" if microseconds < 1000 else f"{microseconds / 1000:.1f} ms"


def compare_times(comm, mpi, algo):
    vendor, version = mpi.get_vendor()
    if mpi.COMM_WORLD.size != comm.size:
        sys.exit(f"mpi4py has {mpi.COMM_WORLD.size} ranks and pycoll {comm.size}; start this script with mpirun")
    if algo and vendor != "Open MPI":
        sys.exit(f"--algo selects the algorithm of Open MPI too, but mpi4py uses {vendor}")
    calls = {
        "pycoll": lambda x: comm.allreduce(x, algo=algo),
        "mpi4py": lambda x: mpi.COMM_WORLD.Allreduce(mpi.IN_PLACE, x),
    }
    times = [measure(comm, calls, nbytes, repeats) for nbytes, repeats in SIZES.values()]
    row = f"{algo or 'default':8}" + "".join(f"{duration(ours):>12}{theirs / ours:5.1f}×" for ours, theirs in times)
    title = (
        f"All-reduce of float32 on {comm.size} ranks, transport {comm.transport}: time, and speed-up\nover mpi4py "
        f"on {vendor} {'.'.join(map(str, version))}, which has its own default, ring and tree"
    )
    return row if algo else f"\n{title}\n{'':8}{''.join(f'{size:>18}' for size in SIZES)}\n{row}"


def compare_codecs(comm):
    # As in a gradient, a few elements are much larger than the rest.
    gradient = np.random.default_rng(comm.rank).standard_t(3, 1 << 20).astype(np.float32)
    exact, rows, dense = comm.allreduce(gradient.copy()), [], None
    for codec in CODECS:
        before = comm.stats()["wire_bytes"]
        result = comm.allreduce(gradient.copy(), codec=pycoll.codec.parse(codec), intra_node=codec != "none")
        sent = max(comm.allgather_object(comm.stats()["wire_bytes"] - before))
        dense = dense or sent
        error = np.linalg.norm(result - exact) / np.linalg.norm(exact)
        rows.append([codec, f"{sent:,}", f"{dense / max(sent, 1):.1f}×", f"{error:.1%}"])
    title = "One compressed all-reduce of 4 MiB. In training, what a codec leaves out is sent in later steps"
    headers, alignment = ["codec", "bytes per rank", "fewer bytes", "relative error"], ["left", *["right"] * 3]
    return f"\n{title}\n{tabulate(rows, headers, 'plain', colalign=alignment, disable_numparse=True)}\n"


def main():
    parser = argparse.ArgumentParser(description="An all-reduce beside mpi4py's with the same algorithm.")
    parser.add_argument("--transport", help="mpi sends pycoll's messages through MPI, as between hosts")
    parser.add_argument("--algo", choices=OPEN_MPI, help="of both libraries; by default each chooses its own")
    parser.add_argument("--codecs", action="store_true", help="show the bytes and error of codecs instead")
    args = parser.parse_args()
    if args.algo:
        tuned = {"use_dynamic_rules": 1, **OPEN_MPI[args.algo]}
        parameters = {f"coll_tuned_{name}": str(value) for name, value in tuned.items()}
        parameters["coll"] = "^han"  # That component would take the call before coll/tuned.
        os.environ.update({f"OMPI_MCA_{name}": value for name, value in parameters.items()})
    from mpi4py import MPI  # This starts MPI.

    with pycoll.init(transport=args.transport) as comm:
        text = compare_codecs(comm) if args.codecs else compare_times(comm, MPI, args.algo)
        if comm.rank == 0:
            print(text)


if __name__ == "__main__":
    main()

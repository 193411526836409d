"""Ring and tree all-reduce beside mpi4py, then compressed all-reduce with its bytes and error. It needs no torch.

    mpirun -n 2 python examples/compare_mpi.py

The libraries take turns. Inputs are written before each call, and every result is checked. `pycoll bench` measures more
collectives and sizes.
"""

import argparse
import itertools
import statistics
import sys
import time

import numpy as np
from mpi4py import MPI
from tabulate import tabulate

import pycoll

ROUNDS = 5
# Bytes of the array, and how many calls each library makes in a round.
SIZES = {"1 KiB": (1 << 10, 40), "1 MiB": (1 << 20, 10), "16 MiB": (1 << 24, 2)}
CODECS = ("none", "int8", "topk:0.1", "topk:0.01")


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


def compare_times(comm):
    calls = {
        "ring": lambda x: comm.allreduce(x, algo="ring"),
        "tree": lambda x: comm.allreduce(x, algo="tree"),
        "default": comm.allreduce,
        "mpi4py": lambda x: MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, x),
    }
    rows = []
    for label, (nbytes, repeats) in SIZES.items():
        *ours, theirs = measure(comm, calls, nbytes, repeats)
        rows.append([label, *(f"{duration(each)} {theirs / each:4.1f}×" for each in ours), duration(theirs)])
    vendor, version = MPI.get_vendor()
    peer = f"mpi4py on {vendor} {'.'.join(map(str, version))}"
    title = f"All-reduce of float32 on {comm.size} ranks, transport {comm.transport}: time, and speed-up over {peer}"
    return title, ["size", *calls], rows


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
    return title, ["codec", "bytes per rank", "fewer bytes", "relative error"], rows


def main():
    parser = argparse.ArgumentParser(description="Ring and tree all-reduce beside mpi4py.")
    parser.add_argument("--transport", help="mpi sends pycoll's messages through MPI, as between hosts")
    parser.add_argument("--no-codecs", action="store_true", help="only compare the times")
    args = parser.parse_args()
    with pycoll.init(transport=args.transport) as comm:
        if MPI.COMM_WORLD.size != comm.size:
            sys.exit(f"mpi4py has {MPI.COMM_WORLD.size} ranks and pycoll {comm.size}; start this script with mpirun")
        for compare in [compare_times] if args.no_codecs else [compare_times, compare_codecs]:
            title, headers, rows = compare(comm)
            if comm.rank == 0:
                alignment = ["left", *["right"] * (len(headers) - 1)]
                print(title, tabulate(rows, headers, "plain", colalign=alignment, disable_numparse=True), "", sep="\n")


if __name__ == "__main__":
    main()

"""The same calls of torch.distributed over pycoll and over Gloo, timed on this machine.

    pycoll run --bind none -n 2 examples/compare_gloo.py

The backends take turns. Inputs are written before each call, and every result is checked. bench/run.py ordinary
measures more calls and sizes, and MPI too. Ranks are left unbound, since Gloo has several threads in each.
"""

import itertools
import os
import statistics
import sys
import time

import torch
import torch.distributed as dist
from tabulate import tabulate

ROUNDS = 3
# Bytes of a rank's tensor, and how many calls a backend makes in a round.
SIZES = {"1 KiB": (1 << 10, 10), "64 KiB": (1 << 16, 7), "1 MiB": (1 << 20, 3), "16 MiB": (1 << 24, 1)}


def cases(nbytes, rank, ranks):
    """By name: the call for a group, its input, its output, and the output's rows when rank r has given r + 1."""
    x, out = torch.zeros(2, ranks * max(nbytes // 4 // ranks, 1))
    numbers = torch.arange(1.0, ranks + 1).unsqueeze(1)
    own, parts = x.chunk(ranks)[rank], list(out.chunk(ranks))
    return {
        "all_reduce": (lambda group: dist.all_reduce(x, group=group), x, x, numbers.sum()),
        "broadcast": (lambda group: dist.broadcast(x, 0, group=group), x, x, numbers[0]),
        "all_gather": (lambda group: dist.all_gather(parts, own, group=group), own, out, numbers),
        "all_to_all_single": (lambda group: dist.all_to_all_single(out, x, group=group), x, out, numbers),
    }


def measure(name, case, groups, repeats):
    """Microseconds of a call over each backend: the median on the rank where that is largest."""
    call, x, out, expected = case
    times = {backend: [] for backend in groups}
    factors = itertools.count(1)  # so that no call passes by the result of an earlier one
    for backend, group in [*groups.items()] * ROUNDS:
        for factor in itertools.islice(factors, repeats):
            x.fill_(factor * (dist.get_rank() + 1))
            dist.barrier(group)
            start = time.perf_counter()
            call(group)
            times[backend].append(1e6 * (time.perf_counter() - start))
            if not (out.view(group.size(), -1) == factor * expected).all():
                sys.exit(f"{name} over {backend} gave a wrong result on rank {dist.get_rank()}")
    medians = torch.tensor([statistics.median(taken) for taken in times.values()])
    dist.all_reduce(medians, dist.ReduceOp.MAX)
    return medians.tolist()


def duration(microseconds):
    return f"{microseconds:.0f} µs" if microseconds < 1000 else f"{microseconds / 1000:.1f} ms"


def main():
    torch.set_num_threads(1)  # ranks share the cores
    dist.init_process_group("pycoll")
    os.environ["PYCOLL_REPLACE_GLOO"] = "0"  # as --keep-gloo: `pycoll run` would replace the next group
    groups = {"pycoll": dist.group.WORLD, "gloo": dist.new_group(backend="gloo")}
    assert type(groups["gloo"]._get_backend(torch.device("cpu"))) is dist.ProcessGroupGloo
    rank, ranks = dist.get_rank(), dist.get_world_size()
    rows, ratios = {}, []
    for nbytes, repeats in SIZES.values():
        for name, case in cases(nbytes, rank, ranks).items():
            ours, gloo = measure(name, case, groups, repeats)
            ratios.append(gloo / ours)
            rows.setdefault(name, [name]).append(f"{duration(ours)} {gloo / ours:6.1f}×")
    dist.destroy_process_group()
    if rank == 0:
        mean = statistics.geometric_mean(ratios)
        print(f"torch.distributed on {ranks} ranks, float32, torch {torch.__version__}; every result was right")
        print(f"pycoll's time, and its speed-up over Gloo (geometric mean {mean:.1f}×):")
        print(tabulate(rows.values(), ["call", *SIZES], "plain", colalign=["left", *["right"] * len(SIZES)]))


if __name__ == "__main__":
    main()

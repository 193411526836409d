"""Runs seeded programs on host arrays and on the CUDA mock, and exits with 1 on a difference that is not listed."""

import argparse
import gc
import os
import sys
from collections import Counter

import cuda_stand_in
from cuda_stand_in import real_cupy


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m device_differential", description=__doc__)
    parser.add_argument("--count", type=int, default=5000, help="how many programs to draw (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="the first seed; each is one launch of ranks")
    parser.add_argument("--replay", nargs="+", metavar="SEED[:INDEX]", help="run only these launches or programs")
    parser.add_argument("--timeout", type=float, default=60, metavar="SECONDS", help="a call's timeout on four ranks")
    arguments = parser.parse_args()

    # The ranks are forks of this process, so torch and CuPy are imported once. A fork would lack OpenMP's threads.
    os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", STAND_IN_DEVICES="8")
    cuda_stand_in.install()
    cuda_stand_in.install_in_torch()
    real_cupy.install()
    gc.disable()
    from .launches import PROGRAMS, draw_launch, run_launch

    gc.freeze()
    gc.enable()

    firsts = enumerate(range(0, arguments.count, PROGRAMS), arguments.seed)
    plan = [(seed, range(min(PROGRAMS, arguments.count - first))) for seed, first in firsts]
    if arguments.replay:
        names = [name.partition(":") for name in arguments.replay]
        plan = [
            (int(seed), range(int(index), int(index) + 1) if index else range(PROGRAMS)) for seed, _, index in names
        ]
    counts, failures = Counter[str](), 0
    for seed, indices in plan:
        launch = draw_launch(seed)
        # The mock runs the kernels of all ranks on the same processors.
        outcome = run_launch(launch, indices, arguments.timeout * max(1, len(launch.machines) / 4))
        counts += outcome.counts
        failures += len(outcome.failures)
        print(f"seed {seed}, {launch.layout}: {len(outcome.failures)} of {len(indices)} differ", file=sys.stderr)
        for index, lines in outcome.failures.items():
            print(f'FAILED: make device-differential DEVICE_DIFFERENTIAL="--replay {seed}:{index}"')
            print(launch, *lines, sep="\n", end="\n\n")
    print(", ".join(f"{kind}: {count}" for kind, count in counts.most_common()))
    print(f"{failures} of {counts['programs']} programs differ, in {sum(os.times()[:4]):.0f} s of CPU time.")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())

"""The command line: python -m faults.lagging --help."""

import argparse
import importlib
import sys
import tempfile
from functools import partial

import cuda_stand_in


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m faults.lagging", description=sys.modules[__package__].__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--ranks", type=int, default=4, help="of a job, which loses all but two")
    parser.add_argument("--only", nargs="+", metavar="WORKLOAD", help="default: all in turn")
    args = parser.parse_args()

    cuda_stand_in.install()
    cuda_stand_in.install_in_torch()
    importlib.import_module("torch._dynamo")  # A process's first optimizer would, for seconds.
    from support.launch import run_forked

    from .job import Job
    from .workloads import WORKLOADS

    names, kills, failed = args.only or list(WORKLOADS), 0, 0
    for number in range(-(-args.kills // (args.ranks - 2))):
        name = names[number % len(names)]
        job = Job(f"{args.seed}:{number}", args.ranks)
        with tempfile.TemporaryDirectory(prefix="pycoll-test-") as folder:
            body = partial(job.run, WORKLOADS[name], folder)
            ranks = run_forked(args.ranks, body, timeout=180, op_timeout=60, heartbeat=60)
        kills += len(job.kills)
        right = [rank.code for rank in ranks] == job.codes()
        failed += not right
        print(f"job {number}, {name}: {'right' if right else 'FAILED'}", flush=True)
        if not right:
            print(job.kills, *(f"rank {i} ended with {rank.code}\n{rank.output}" for i, rank in enumerate(ranks)))
    print(f"{kills} kills, {failed} jobs with a wrong result or an error")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())

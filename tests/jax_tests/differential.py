"""Runs drawn JAX programs over Gloo and over pycoll, and compares every rank's result.

    PYTHONPATH=tests python -m jax_tests.differential --count 2000 --seed 1

Floating-point inputs are small whole numbers, so the order of a sum does not matter. Needs root.
"""

import argparse
import json
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from jax_tests.launch import run

FLOAT16 = "listed: XLA refuses float16"
ACCEPTED = {"same", FLOAT16}
# Compiling takes most of the time.
FLAGS = "--xla_backend_optimization_level=0 --xla_llvm_disable_expensive_passes=true"
FLAGS += " --xla_cpu_parallel_codegen_split_count=1"


def results(ranks: int, count: int, seed: int, *switch: str) -> list[list]:
    """For each program, what each rank has: its description, and a digest or an error."""
    with tempfile.TemporaryDirectory() as folder:
        program = ("-m", "jax_tests.programs", count, seed, folder)
        done = run(*switch, "--launcher", "env", "-n", ranks, *program, seconds=300 + count, XLA_FLAGS=FLAGS)
        assert done.returncode == 0 and ("REPLACE_JAX is on" in done.stderr) == bool(switch), done.stderr[-4000:]
        return list(zip(*(json.loads(Path(folder, str(rank)).read_text()) for rank in range(ranks)), strict=True))


def compare(ranks: int, count: int, seed: int) -> Counter:
    """Counts the outcomes, and prints the programs whose outcome is not accepted."""
    outcomes = Counter()
    for theirs, ours in zip(results(ranks, count, seed), results(ranks, count, seed, "--replace-jax"), strict=True):
        if any(result.startswith("error") for _, result in theirs):
            outcome = "fails over Gloo"
        elif ours == theirs:
            outcome = "same"
        else:
            outcome = FLOAT16 if all("type for reduction: f16" in result for _, result in ours) else "different"
        outcomes[outcome] += 1
        if outcome not in ACCEPTED:
            print(f"{outcome}: {ours[0][0]}\n  Gloo: {theirs[0][1]}\n  pycoll: {ours[0][1]}", flush=True)
    return outcomes


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=2000, help="programs in all")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 3, 4], help="sizes of the jobs that share them")
    args = parser.parse_args()
    total = Counter()
    for i, ranks in enumerate(args.ranks):
        start = time.monotonic()
        total += (outcomes := compare(ranks, len(range(i, args.count, len(args.ranks))), args.seed))
        print(f"{ranks} ranks, {time.monotonic() - start:.0f} s: {dict(outcomes)}", flush=True)
    return bool(set(total) - ACCEPTED)


if __name__ == "__main__":
    sys.exit(main())

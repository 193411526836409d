"""python -m faults.preemption: as root, in tests/. A life that breaks a rule keeps its logs."""

import argparse
import multiprocessing
import os
import shutil
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from support.namespaces import missing

from .launch import Violation
from .life import Life

SITE = Path(__file__).parents[2] / "site"


def live(seed):
    folder, begin = Path(tempfile.mkdtemp(prefix=f"pycoll-life-{seed}-")), time.monotonic()
    life, violation = Life(seed, folder), ""
    try:
        life.run()
        shutil.rmtree(folder, ignore_errors=True)
    except Violation as error:
        violation = f"\n    BROKEN: {error}; the logs are in {folder}"
    print(f"life {seed}, {time.monotonic() - begin:.0f} s, {life}{violation}", flush=True)
    return bool(violation), [*life.done, *["secure"] * life.is_secure]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lives", type=int, default=100)
    parser.add_argument("--first", type=int, default=0, help="the first life's seed")
    parser.add_argument("--jobs", type=int, default=2, help="lives at the same time")
    args = parser.parse_args()
    if why := missing():
        parser.error(why)
    sys.path.insert(0, str(SITE))
    import fork_server  # Importing torch would take most of a life's time.

    os.environ.update(PYTHONPATH=str(SITE), OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")
    with (
        fork_server.running("torch", "torch.distributed.checkpoint", "prometheus_client", "tqdm"),
        ProcessPoolExecutor(args.jobs, multiprocessing.get_context("fork")) as pool,
    ):
        broken, faults = zip(*pool.map(live, range(args.first, args.first + args.lives)), strict=True)
    print(
        ", ".join(f"{count} {name}" for name, count in Counter(each for done in faults for each in done).most_common())
    )
    print(f"{sum(broken)} of {args.lives} lives broke a rule")
    return int(any(broken))


if __name__ == "__main__":
    sys.exit(main())

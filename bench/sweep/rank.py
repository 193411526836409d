"""A rank of the sweep: `rank.py GROUP [WORD...]`. Rank 0 prints a JSON line for each feature and size."""

import importlib
import json
import sys

import pycoll
from sweep.features import measure


def main() -> None:
    group, *words = sys.argv[1:]
    module = importlib.import_module(f"sweep.{group}")
    comm = pycoll.init()
    if start := getattr(module, "start", None):
        start()
    for each in module.FEATURES:
        for size in each.sizes if not words or any(word in each.name for word in words) else ():
            row = measure(comm, each, size)
            if comm.rank == 0:
                print(json.dumps(row), flush=True)
    comm.barrier()


if __name__ == "__main__":
    main()

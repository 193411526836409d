"""Runs seeded programs over Gloo and over pycoll, and exits with 1 if they differ in a way that is not listed."""

import argparse
import gc
import sys
import time

import torch

from .campaign import Campaign
from .modes import warm_up


def program_name(text: str) -> tuple[int, int]:
    seed, index = text.split(":")
    return int(seed), int(index)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m differential", description=__doc__)
    parser.add_argument("--count", type=int, default=20000, help="how many programs to draw (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="another seed draws other programs")
    parser.add_argument("--replay", type=program_name, nargs="+", metavar="SEED:INDEX", help="print and run only these")
    parser.add_argument("--hang", type=float, default=30, metavar="SECONDS", help="the time limit of a program")
    arguments = parser.parse_args()
    campaign, start = Campaign(arguments.hang, verbose=bool(arguments.replay)), time.monotonic()
    torch.set_num_threads(1)  # A fork would lack the threads of OpenMP.
    warm_up()
    gc.freeze()
    for seed, index in arguments.replay or []:
        campaign.run(seed, [index])
    if not arguments.replay:
        campaign.run(arguments.seed, range(arguments.count))
    print(f"{campaign.summary()}\nIt took {time.monotonic() - start:.0f} s.")
    return int(bool(campaign.failures))


if __name__ == "__main__":
    sys.exit(main())

"""Runs seeded programs over Gloo and over pycoll, and exits with 1 if they differ in a way that is not listed."""

import argparse
import gc
import sys
import time

import torch

from .campaign import Campaign
from .modes import warm_up


def program_name(text: str) -> tuple[bool, int, int]:
    """The name of a program with events starts with an e."""
    seed, index = text.removeprefix("e").split(":")
    return text.startswith("e"), int(seed), int(index)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m differential", description=__doc__)
    parser.add_argument("--count", type=int, default=20000, help="how many programs of calls (default: %(default)s)")
    parser.add_argument("--events", type=int, default=10000, help="how many with events (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="another seed draws other programs")
    parser.add_argument("--replay", type=program_name, nargs="+", metavar="[e]SEED:INDEX", help="print and run these")
    parser.add_argument("--hang", type=float, default=30, metavar="SECONDS", help="the time limit of a program")
    parser.add_argument("--workers", type=int, default=3, help="how many programs with events run at once")
    arguments = parser.parse_args()
    campaign, start = Campaign(arguments.hang, verbose=bool(arguments.replay)), time.monotonic()
    chosen = {(True, arguments.seed): range(arguments.events), (False, arguments.seed): range(arguments.count)}
    if arguments.replay:
        chosen = {
            name[:2]: [other[2] for other in arguments.replay if other[:2] == name[:2]] for name in arguments.replay
        }
    torch.set_num_threads(1)  # A fork would lack the threads of OpenMP.
    for (has_events, seed), indices in chosen.items():
        if indices and not has_events:
            warm_up()
        gc.freeze()
        if has_events:
            campaign.run_events(seed, indices, arguments.workers)
        elif indices:
            campaign.run(seed, indices)
    print(f"{campaign.summary()}\nIt took {time.monotonic() - start:.0f} s.")
    return int(bool(campaign.failures))


if __name__ == "__main__":
    sys.exit(main())

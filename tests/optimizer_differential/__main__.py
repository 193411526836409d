"""Compares drawn scripts under pycoll's optimizers with one process."""

import argparse
import sys
from collections import Counter

import torch

from .draws import draw
from .trial import try_scripts

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--scripts", type=int, default=300)
parser.add_argument("--first", type=int, default=0, help="the first seed")
parser.add_argument("--seeds", type=int, nargs="+", help="run only these")
args, counts = parser.parse_args(), Counter()
torch.optim.SGD([torch.zeros(1)]).step()  # Each rank would repeat the imports of a first step.
for seed, refusal, faults in try_scripts(args.seeds or range(args.first, args.first + args.scripts)):
    counts["different" if faults else f'refused with "{refusal}"' if refusal else "equal"] += 1
    if faults:
        print(f"seed {seed}: {vars(draw(seed))}", *faults[:3], sep="\n  ", flush=True)
print(*(f"{number} {kind}" for kind, number in counts.most_common()), sep="\n")
sys.exit(bool(counts["different"]))

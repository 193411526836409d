"""Compares drawn scripts with and without PYCOLL_CODEC. It needs root."""

import argparse
import sys
from collections import Counter
from itertools import count

import torch
from support.namespaces import Hosts

from .draws import draw
from .trial import try_script

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--scripts", type=int, default=300, help="so many must end on Gloo")
parser.add_argument("--first", type=int, default=0, help="the first seed")
parser.add_argument("--seeds", type=int, nargs="+", help="run only these")
args, counts = parser.parse_args(), Counter()
torch.optim.SGD([torch.zeros(1)]).step()  # Each rank would repeat the imports of a first step.
with Hosts(2, "none") as hosts:
    for seed in args.seeds or count(args.first):
        script = draw(seed)
        is_valid, faults, lines = try_script(script, hosts)
        counts["compared" if is_valid else "refused by torch"] += 1
        counts["with a codec"] += is_valid and any("compresses its" in line or "this codec," in line for line in lines)
        counts["different"] += is_valid and bool(faults)
        if not is_valid:
            print(f"seed {seed} does not end on Gloo: {faults[0].strip().splitlines()[-1][:160]}", flush=True)
        if faults and (is_valid or args.seeds):
            print(f"seed {seed}: {vars(script)}", *lines, *faults[:3], sep="\n  ", flush=True)
        if args.scripts in (counts["compared"], counts["refused by torch"]):
            break
print(", ".join(f"{number} {kind}" for kind, number in counts.items()))
sys.exit(bool(counts["different"]) or counts["refused by torch"] > counts["compared"])

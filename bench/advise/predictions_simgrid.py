"""Compares the predictions of `pycoll advise` with SimGrid, which replays the recorded schedules of all ranks.

    make simgrid
    python bench/run.py predictions_simgrid --python /usr/bin/python3 --ranks 256

A prediction follows rank 0 alone, and takes it that all ranks do the same. SimGrid matches every send with its receive,
and shares the links among the flows by its own model. The exit code is 1 if the two differ by more than 5 %.

The prediction does not hold where the order of concurrent messages matters: it sends them in turn, whereas SimGrid lets
them finish together. Two cases show that, and there SimGrid must be slower by the time that sharing_delay() derives.
The stored results are of SimGrid 3.32 and its model CM02.
"""

import json
import math
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

from harness import BENCH, machine
from harness.command import parser_with_json
from harness.document import write
from harness.targets import Targets

from pycoll.cli.advise import cost, groups
from pycoll.cli.advise.cost import Bucket, Call, Group, Link, Speed
from pycoll.codec import parse

REPLAY = BENCH / "advise" / "predictions_simgrid_replay.py"
LIMIT = 1800  # seconds for one replay
LINK = Link(50e-6, 1.25e9, 1.25e9)  # of a node
INSIDE, ADD = 2e-10, 2e-10  # seconds a byte of a message inside a node, and to add a float32
KERNELS = Speed(encode=6e-10, decode=2e-10, add=3e-10, select=1e-9)
MIB = 1 << 18  # float32
WINDOW = 16  # messages that pairwise keeps in flight


class Case(NamedTuple):
    ranks: int
    count: int
    codec: str = "none"
    algo: str | None = None
    per_node: int = 1

    @property
    def group(self) -> Group:
        return groups.of_nodes(self.ranks, self.per_node, LINK, INSIDE)


SHORT_RING = Case(32, MIB, algo="ring")  # Each step sends two segments, which take less than a latency.


def cases(ranks: int) -> list[Case]:
    """Ring and pairwise send messages by the square of the ranks, so they have fewer."""
    uneven, few = ranks - ranks // 43 - 1, max(4, ranks // 16)
    return [
        *(Case(ranks, count) for count in (2, MIB, 25 * MIB)),
        *(Case(ranks, 25 * MIB, codec) for codec in ("int8", "topk:0.01", "shared")),
        *(Case(ranks, MIB, codec, per_node=8) for codec in ("none", "int8")),
        Case(uneven, 2),
        Case(uneven, MIB),
        Case(uneven, MIB, algo="halving"),
        Case(few, 25 * MIB, algo="ring"),
        Case(few, MIB, algo="pairwise"),
        SHORT_RING,
    ]


def sharing_delay(case: Case) -> float:
    """The seconds that a case loses, beyond the prediction, if concurrent messages finish together."""
    if case.algo == "pairwise":
        # The window empties all at once, so the link idles for a latency at each refill, in both phases.
        return 2 * (math.ceil((case.ranks - 1) / WINDOW) - 1) * LINK.latency
    if case == SHORT_RING:
        # The first segment of a step arrives with the second, so each step takes one segment longer.
        segment_bytes = 4 * case.count / case.ranks / 2
        return 2 * (case.ranks - 1) * segment_bytes / LINK.bandwidth
    return 0


def predicted(case: Case, group: Group) -> cost.Cost:
    if codec := parse(case.codec):
        return cost.compressed(codec, Bucket(((case.count,),)), group, KERNELS, ADD)
    return cost.dense(case.count, group, ADD, algo=case.algo)


def steps_of(case: Case, group: Group, rank: int) -> list[list[Any]]:
    """A rank's events, with the seconds that its tasks take, and its copies of messages inside its node."""
    steps: list[list[Any]] = []

    def compute(seconds: float) -> None:
        if not steps or steps[-1][0] != "compute":
            steps.append(["compute", 0, 0.0, 0])
        steps[-1][2] += seconds

    call, tasks = Call(case.count, codec=parse(case.codec), algo=case.algo), KERNELS.tasks(ADD)
    for kind, peer, size, ticket in cost.record(call, group, rank).events():
        if kind == "task":
            compute(size * tasks[peer])
            continue
        if kind == "send" and peer // group.per_node == rank // group.per_node:
            compute(size * INSIDE)
        steps.append([kind, peer, size, ticket])
    return steps


def simulated(python: str, case: Case) -> dict[str, Any]:
    group = case.group
    platform = {"per_node": group.per_node, "latency": LINK.latency, "bandwidth": LINK.bandwidth}
    job = json.dumps({**platform, "ranks": [steps_of(case, group, rank) for rank in range(group.ranks)]})
    done = subprocess.run([python, str(REPLAY)], input=job, capture_output=True, text=True, timeout=LIMIT)
    if done.returncode:
        sys.exit(f"SimGrid could not replay {case}: {done.stderr[-2000:]}")
    return json.loads(done.stdout)


def has_simgrid(python: str) -> bool:
    try:
        return subprocess.run([python, "-c", "import simgrid"], capture_output=True, timeout=60).returncode == 0
    except OSError:
        return False


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--python", default="/usr/bin/python3", help="a Python that can import simgrid")
    parser.add_argument(
        "--ranks", type=int, default=1024, choices=[2**power for power in range(4, 13)], help="world size"
    )
    parser.add_argument("--jobs", type=int, default=2, help="number of concurrent replays")
    args = parser.parse_args()
    if not has_simgrid(args.python):
        sys.exit(
            f"{args.python} cannot import simgrid. Install it (Debian: apt-get install python3-simgrid), "
            "or name a Python that has it: make simgrid SIMGRID_PYTHON=PATH"
        )
    targets, results = Targets(), []
    chosen = cases(args.ranks)
    with ThreadPoolExecutor(args.jobs) as pool:
        for case, theirs in zip(chosen, pool.map(partial(simulated, args.python), chosen), strict=True):
            group = case.group
            ours = predicted(case, group)
            error = 100 * (ours.seconds / theirs["seconds"] - 1)
            results.append(
                {**case._asdict(), "algorithm": ours.algorithm, "predicted": ours.seconds, "simgrid": theirs}
            )
            what = f"{group.nodes} x {group.per_node} ranks, {4 * case.count} B, codec {case.codec}, {ours.algorithm}"
            if delay := sharing_delay(case):
                print(f"known  {what}: the prediction is off by {error:.1f} % if concurrent messages finish together")
                what += f", plus {1e3 * delay:.3g} ms for that"
                error = 100 * ((ours.seconds + delay) / theirs["seconds"] - 1)
            targets.check(f"{what}: per cent beyond SimGrid's {1e3 * theirs['seconds']:.4g} ms", error, -5, 5)
    if args.json:
        settings = {"link": vars(LINK), "inside": INSIDE, "add": ADD, "kernels": vars(KERNELS)}
        write(args.json, {"environment": machine.summary(), "settings": settings, "results": results})
    targets.exit()

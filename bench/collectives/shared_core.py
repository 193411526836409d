"""A 64 KiB all-reduce of torch.distributed on two unbound ranks that the scheduler has put on one core.

    pycoll run --bind none -n 2 bench/run.py shared_core

Each turn binds the ranks to the same core or to different ones, and times a few calls with a barrier before each.
"One core" gives the ranks their affinity back first, so that they may leave that core; "bound to one core" does not.
The exit code is 1 if "one core" takes more than three times as long as "two cores".

{"schema": "pycoll-shared-core/1", "environment", "settings", "us": {placement: median of the slower rank}}
"""

import os
import statistics
import time

import numpy as np
import torch
import torch.distributed as dist
from harness.command import fail, parser_with_json
from harness.document import save, settings_of
from harness.targets import Targets
from harness.turns import take_turns

APART, TOGETHER, BOUND = PLACEMENTS = ("two cores", "one core", "bound to one core")
CALLS = 7
# Bound ranks look for an idle core less and less often. After this many seconds, that no longer delays the next turn.
PAUSE = 0.012


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--rounds", type=int, default=100, help="turns of each placement")
    args, cores = parser.parse_args(), sorted(os.sched_getaffinity(0))
    torch.set_num_threads(1)
    dist.init_process_group("pycoll")
    rank, x = dist.get_rank(), torch.empty(16 << 10)
    if dist.get_world_size() != 2 or len(cores) < 2:
        fail(f"got {dist.get_world_size()} ranks with {len(cores)} cores each, wanted 2 ranks and --bind none")

    def sample(placement: str) -> float:
        time.sleep(PAUSE)
        os.sched_setaffinity(0, {cores[rank if placement == APART else 0]})
        dist.barrier()
        if placement == TOGETHER:
            os.sched_setaffinity(0, cores)
        times = []
        for call in range(CALLS):
            x.fill_(call + rank)
            dist.barrier()
            begin = time.perf_counter()
            dist.all_reduce(x)
            times.append(1e6 * (time.perf_counter() - begin))
            if not (x == 2 * call + 1).all():
                fail(f"rank {rank} got a wrong sum")
        return statistics.median(times)

    samples = torch.tensor(take_turns(PLACEMENTS, args.rounds, sample, warmup=3))
    dist.all_reduce(samples, dist.ReduceOp.MAX)
    dist.destroy_process_group()
    if rank == 0:
        us, targets = dict(zip(PLACEMENTS, np.median(samples.numpy(), axis=0).tolist(), strict=True)), Targets()
        print(", ".join(f"{placement}: {each:.0f} µs" for placement, each in us.items()))
        save(args.json, "pycoll-shared-core/1", settings=settings_of(args), us=us)
        targets.check(f"{TOGETHER} over {APART}", us[TOGETHER] / us[APART], most=3)
        targets.exit()

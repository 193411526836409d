"""Many posted messages between two ranks of torch.distributed: pycoll beside Gloo.

    pycoll run -n 2 bench/run.py posted_messages

Each rank posts so many receives and as many sends of one number, then waits for all. The tags are all equal, or all
different and received in the reverse order. Times are the slower rank's, medians of three turns, and results are
checked. A tenth of the messages is timed ten times in each turn, so that it meets as much of the machine's noise.
Exits with 1 if pycoll is slower than Gloo, or ten times the messages take over twelve times as long.
"""

import gc
import statistics
import time
from typing import Any

import torch
import torch.distributed as dist
from harness.command import parser_of
from harness.gloo import new_gloo_group

TURNS, MOST_GROWTH = 3, 12


def seconds_of(group: Any, count: int, reverse: bool) -> float:
    rank = dist.get_rank()
    sent, received = torch.arange(count) + rank, torch.zeros(count, dtype=torch.int64)
    sends, receives = sent.split(1), received.split(1)
    gc.collect()  # Otherwise the tensors above cause a collection of all of torch's objects in some of the turns.
    dist.barrier(group)
    start = time.perf_counter()
    order = range(count)[::-1] if reverse else range(count)
    works = [dist.irecv(receives[i], 1 - rank, group, i * reverse) for i in order]
    works += [dist.isend(sends[i], 1 - rank, group, i * reverse) for i in range(count)]
    for work in works:
        assert work is not None
        work.wait()
    seconds = torch.tensor(time.perf_counter() - start)
    if not torch.equal(received, torch.arange(count) + 1 - rank):
        raise SystemExit(f"rank {rank} received wrong numbers")
    dist.all_reduce(seconds, dist.ReduceOp.MAX)
    return float(seconds)


def main() -> int:
    parser = parser_of(__doc__)
    parser.add_argument("--count", type=int, default=20_000, help="messages each way")
    count = parser.parse_args().count
    dist.init_process_group("pycoll")
    ours, gloo = dist.group.WORLD, new_gloo_group()
    runs = ((ours, count // 10), (ours, count), (gloo, count))
    lines, is_met = [f"torch {torch.__version__}, {count} messages each way"], True
    for reverse in (False, True):
        turns = [
            [statistics.mean(seconds_of(group, n, reverse) for _ in range(count // n)) for group, n in runs]
            for _ in range(TURNS)
        ]
        few, many, theirs = (statistics.median(times) for times in zip(*turns, strict=True))
        is_met &= many <= theirs and many <= MOST_GROWTH * few
        tags = "reversed tags" if reverse else "one tag"
        lines.append(f"{tags:14} Gloo {theirs:.3f} s  pycoll {many:.3f} s, {many / few:.1f} times a tenth's")
    if dist.get_rank() == 0:
        print("\n".join(lines))
    dist.destroy_process_group()
    return 0 if is_met else 1

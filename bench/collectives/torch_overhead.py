"""Latency of short torch.distributed calls over pycoll, compared with a no-op backend and Gloo.

    torchrun --nproc-per-node=2 bench/run.py torch_overhead

The backend that does nothing returns one ready Work, so its time is that of torch's own Python; "reading" also reads
the call's options. Rounds of the contestants in turn; the slowest rank's microseconds a call, medians over the rounds.
Even ranks send and odd ones receive, so that time is the longer of the two. Each round's result is checked.
Exits with 1 if a target is missed.
"""

import argparse
import statistics
import sys
import time
import warnings
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from harness.command import parser_of
from harness.gloo import new_gloo_group

import pycoll

MOST_OVER = 3.0  # microseconds that a blocking call may take longer than with the backend that does nothing
MOST_ASYNCHRONOUS = 2.0  # times the blocking call
BACKENDS = ("nothing", "reading", "pycoll", "gloo")
SUM = dist.ReduceOp.SUM


class Ready(dist.Work):
    def wait(self, timeout: Any = None) -> bool:
        return True


class Nothing(dist.ProcessGroup):
    def __init__(self, store: Any, rank: int, size: int, timeout: Any) -> None:
        super().__init__(rank, size)
        self.ready = Ready()

    def getBackendName(self) -> str:
        return "nothing"

    def allreduce(self, first: Any, second: Any, third: Any = None) -> Ready:
        return self.ready

    all_gather_single = _allgather_base = send = recv = allreduce


class Reading(Nothing):
    """Only reads the options that any backend must obey: the least that one in Python costs."""

    def allreduce(self, tensors: Any, opts: Any, third: Any = None) -> Ready:
        _ = opts.reduceOp == SUM, opts.asyncOp, opts.timeout
        return self.ready

    def all_gather_single(self, output: Any, input: Any, opts: Any = None) -> Ready:
        _ = opts.asyncOp, opts.timeout
        return self.ready

    _allgather_base = all_gather_single


class Calls:
    """The calls that are measured, over one group, and what they must leave behind."""

    def __init__(self, group: Any, elements: int) -> None:
        rank, size = dist.get_rank(), dist.get_world_size()
        self.x = x = torch.empty(elements, dtype=torch.float64)
        self.out = out = torch.empty(elements * size, dtype=torch.float64)
        peer = rank ^ 1
        message, begin = (dist.recv, dist.irecv) if rank % 2 else (dist.send, dist.isend)
        gather = dist.all_gather_into_tensor
        #: blocking, and asynchronous with wait()
        self.forms: dict[str, tuple[Callable[[], Any], Callable[[], Any]]] = {
            "all_reduce": (
                lambda: dist.all_reduce(x, group=group),
                lambda: dist.all_reduce(x, group=group, async_op=True).wait(),
            ),
            "all_gather_into_tensor": (
                lambda: gather(out, x, group=group),
                lambda: gather(out, x, group=group, async_op=True).wait(),
            ),
            "send": (lambda: message(x, peer, group), lambda: begin(x, peer, group).wait()),
        }

    def prepare(self) -> None:
        self.x.fill_(dist.get_rank() + 1)
        self.out.zero_()

    def is_right(self, name: str, calls: int) -> bool:
        rank, size = dist.get_rank(), dist.get_world_size()
        if name == "all_reduce":
            wanted = torch.full_like(self.x, size * (size + 1) / 2 * float(size) ** (calls - 1))
            return torch.allclose(self.x, wanted, rtol=1e-12)
        if name == "send":
            return bool((self.x == rank - rank % 2 + 1).all())
        return bool((self.out.view(size, -1) == torch.arange(1, size + 1)[:, None]).all())


def microseconds(call: Callable[[], Any], calls: int) -> float:
    begin = time.perf_counter()
    for _ in range(calls):
        call()
    return (time.perf_counter() - begin) / calls * 1e6


def measure(options: argparse.Namespace) -> dict[tuple[str, int, str], float]:
    """By call, form and backend."""
    dist.Backend.register_backend("nothing", Nothing, devices=["cpu"])
    dist.Backend.register_backend("reading", Reading, devices=["cpu"])
    groups = {name: new_gloo_group() if name == "gloo" else dist.new_group(backend=name) for name in BACKENDS}
    backends = {name: Calls(group, options.elements) for name, group in groups.items()}
    times: dict[tuple[str, int, str], list[float]] = {}
    for turn in range(-2, options.rounds):  # the first two warm up
        for backend, contestant in backends.items():
            calls = max(options.calls // 20, 1) if backend == "gloo" else options.calls
            for name, forms in contestant.forms.items():
                for form, call in enumerate(forms):
                    contestant.prepare()
                    dist.barrier()
                    spent = torch.tensor([microseconds(call, calls)], dtype=torch.float64)
                    if backend in ("pycoll", "gloo") and not contestant.is_right(name, calls):
                        sys.exit(f"{name} over {backend}: rank {dist.get_rank()} got a wrong result")
                    dist.all_reduce(spent, dist.ReduceOp.MAX)
                    if turn >= 0:
                        times.setdefault((name, form, backend), []).append(spent.item())
    return {key: statistics.median(spent) for key, spent in times.items()}


def report(times: dict[tuple[str, int, str], float]) -> bool:
    """True if all targets are met."""
    print(f"{'':32}{'nothing':>9}{'reading':>9}{'pycoll':>9}{'Gloo':>9}")
    all_met = True
    for name, form in dict.fromkeys(key[:2] for key in times):
        nothing, reading, ours, gloo = (times[name, form, backend] for backend in BACKENDS)
        figure, most = (ours / times[name, 0, "pycoll"], MOST_ASYNCHRONOUS) if form else (ours - nothing, MOST_OVER)
        all_met &= figure <= most
        verdict = f"{figure:.2f} {'x blocking' if form else 'over nothing'}, at most {most:g}"
        verdict += ": met" if figure <= most else ": MISSED"
        label = f"{name}, async" if form else name
        print(f"{label:32}{nothing:9.2f}{reading:9.2f}{ours:9.2f}{gloo:9.1f}   {verdict}")
    return all_met


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--elements", type=int, default=1, help="float64 elements per tensor")
    parser.add_argument("--rounds", type=int, default=40, help="number of timed rounds")
    parser.add_argument("--calls", type=int, default=200, help="calls per round")
    options = parser.parse_args()
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", ".*all_gather_into_tensor", FutureWarning)
    dist.init_process_group("pycoll")
    rank, size = dist.get_rank(), dist.get_world_size()
    if size % 2:
        parser.error(f"got {size} ranks, wanted an even number: they send in pairs")
    if min(options.elements, options.rounds, options.calls) < 1 or size**options.calls > 1e300:
        parser.error("wanted at least 1 element, round and call, and so few calls that their sum stays finite")
    times = measure(options)
    dist.destroy_process_group()
    if rank == 0:
        print(f"pycoll {pycoll.__version__}, torch {torch.__version__} with its Gloo, default settings")
        print(f"{size} ranks, {8 * options.elements} bytes, microseconds a call")
        sys.exit(0 if report(times) else 1)

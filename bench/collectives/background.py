"""What an all-reduce in the background takes from a computation on the same core, over TCP, TLS and MPI. Needs root.

    sudo .venv/bin/python bench/run.py background --json out/background.json

Two emulated hosts have one core each. Each rank multiplies matrices while random bytes are summed with wait=False, for
about 1.5 s of the link. The loss is the share of products that it has fewer than just before. That includes the
emulated network, which takes the same cores. Figures are medians of the turns, and results are checked.

{"schema": "pycoll-background/1", "environment", "settings",
 "results": [{"rate", "transport", "seconds", "loss", "cpu_seconds", "wakeups"}]}
"""

import argparse
import itertools
import json
import os
import resource
import time
from collections.abc import Callable

import numpy as np
from harness import machine
from harness.command import parser_with_json, say
from harness.document import save, settings_of
from harness.hosts import Hosts, bits, mpirun, output_of, require_hosts
from harness.launch import rank_command

TRANSPORTS = {
    "tcp": ["PYCOLL_TRANSPORT=tcp"],
    "tls": ["PYCOLL_TRANSPORT=tcp", "PYCOLL_SECURE=1", "PYCOLL_SECRET=only-for-this-benchmark"],
    "mpi": ["PYCOLL_TRANSPORT=mpi"],
}
FIGURES = "seconds", "loss", "cpu_seconds", "wakeups"
LINK_SECONDS, ALONE_SECONDS = 1.5, 0.5


def compute_until(is_done: Callable[[], bool]) -> tuple[float, int]:
    """Returns the seconds, and the number of products."""
    matrix, begin, products = np.ones((512, 512), np.float32), time.perf_counter(), 0
    while not is_done():
        matrix @ matrix
        products += 1
    return time.perf_counter() - begin, products


def background_usage() -> np.ndarray:
    """The CPU seconds of the other threads, and how often a thread has gone to sleep."""
    return np.array([time.process_time() - time.thread_time(), resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw])


def run_rank(args: argparse.Namespace) -> None:
    cores = machine.cores()
    os.sched_setaffinity(0, {cores[int(os.environ["OMPI_COMM_WORLD_RANK"]) % len(cores)]})
    import pycoll

    comm, count, turns = pycoll.init(), int(bits(args.rates[0]) / 8 * LINK_SECONDS), []
    terms = [np.random.default_rng(rank).integers(0, 256, count, np.uint8) for rank in range(2)]
    out = np.zeros(count, np.uint8)
    for _ in range(args.turns):
        out.fill(0)
        end = time.perf_counter() + ALONE_SECONDS
        alone_seconds, alone_products = compute_until(lambda end=end: time.perf_counter() > end)
        comm.barrier()
        before = background_usage()
        seconds, products = compute_until(comm.allreduce(terms[comm.rank], out=out, wait=False).done)
        loss = 1 - products / seconds * alone_seconds / alone_products
        turns.append(comm.allreduce(np.array([seconds, loss, *(background_usage() - before)]), "avg"))
        if not np.array_equal(out, terms[0] + terms[1]):
            raise SystemExit(f"rank {comm.rank} got a wrong sum")
    if comm.rank == 0:
        print(json.dumps(dict(zip(FIGURES, np.median(turns, axis=0).tolist(), strict=True))))


def main() -> None:
    parser, results = parser_with_json(__doc__), []
    parser.add_argument("--rates", nargs="+", default=["100mbit", "1gbit"], help="of each host's link")
    parser.add_argument("--transports", nargs="+", choices=TRANSPORTS, default=list(TRANSPORTS), help="pycoll's")
    parser.add_argument("--turns", type=int, default=5, help="timed all-reduces")
    args = parser.parse_args()
    if "OMPI_COMM_WORLD_RANK" in os.environ:
        return run_rank(args)
    require_hosts()
    environment = machine.summary()
    for rate, transport in itertools.product(args.rates, args.transports):
        program = rank_command("run.py", "background", "--rates", rate, "--turns", args.turns)
        with Hosts(2, rate) as hosts:
            done = mpirun(hosts, ["env", "OPENBLAS_NUM_THREADS=1", *TRANSPORTS[transport], *program], 300)
        found = json.loads(output_of("mpirun", [done]).splitlines()[-1])
        results.append({"rate": rate, "transport": transport, **found})
        line = "{rate} {transport}: {seconds:.2f} s, {loss:.0%} lost, {cpu_seconds:.2f} s of CPU, {wakeups:.0f} wakeups"
        say(line.format_map(results[-1]))
    return save(args.json, "pycoll-background/1", environment, settings=settings_of(args), results=results)

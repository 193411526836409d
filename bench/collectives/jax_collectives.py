"""Times JAX's six collectives on two ranks: over Gloo, and over pycoll in shared memory and by TCP.

A call is one compiled function, waited for; a size is each rank's input. Each run times every case on a quiet machine
and then beside busy processes. Runs are interleaved, and the figures are the medians of the runs' medians.
pycoll's ranks are bound to cores as `pycoll run` does by default. Gloo's are not: bound, its calls take 4 ms.
It needs root, since JAX runs in a network namespace that has only loopback.
"""

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from importlib.metadata import version
from itertools import pairwise

from harness import BENCH, command, document, machine
from harness.processes import ProcessTree
from harness.targets import Targets

WAYS = {"gloo": [], "shm": ["--replace-jax", "--transport", "shm"], "tcp": ["--replace-jax", "--transport", "tcp"]}
WANTED = {"shm": 6, "tcp": 3}


def calls(size: int) -> dict[str, Callable[[], object]]:
    """The compiled collectives, each checked once."""
    import jax
    import numpy as np
    from jax import lax

    rank, x = jax.process_index(), np.random.default_rng(0).integers(0, 99, (2, size // 8 * 2)).astype(np.float32)
    mesh, split = jax.sharding.Mesh(np.array(jax.devices()), "i"), jax.sharding.PartitionSpec("i")
    placed = jax.make_array_from_process_local_data(jax.sharding.NamedSharding(mesh, split), x[rank])
    made = {}
    for name, body, wanted in [
        ("psum", lambda y: lax.psum(y, "i"), x.sum(0)),
        ("pmax", lambda y: lax.pmax(y, "i"), x.max(0)),
        ("all_gather", lambda y: lax.all_gather(y, "i", tiled=True), x.ravel()),
        ("psum_scatter", lambda y: lax.psum_scatter(y, "i", tiled=True), x.sum(0).reshape(2, -1)[rank]),
        ("all_to_all", lambda y: lax.all_to_all(y, "i", 0, 0, tiled=True), x.reshape(2, 2, -1)[:, rank].ravel()),
        ("ppermute", lambda y: lax.ppermute(y, "i", [(0, 1), (1, 0)]), x[1 - rank]),
    ]:
        function = jax.jit(jax.shard_map(body, mesh=mesh, in_specs=split, out_specs=split, check_vma=False))
        assert np.array_equal(function(placed).addressable_data(0), wanted), f"{name} of {size} bytes is wrong"
        made[f"{name} {size}"] = lambda function=function: function(placed).block_until_ready()
    return made


def rank_main(args: argparse.Namespace) -> None:
    import jax

    import pycoll

    jax.distributed.initialize()
    world, results = pycoll.init(), {}
    cores = ",".join(map(str, os.sched_getaffinity(os.getppid())))  # Busy processes get all of the launcher's.
    cases = {name: call for size in args.sizes for name, call in calls(size).items()}

    def seconds_of(call: Callable[[], object], count: int) -> list[float]:
        stamps = [time.perf_counter()]
        for _ in range(count):
            call()
            stamps.append(time.perf_counter())
        return [end - start for start, end in pairwise(stamps)]

    for load, busy in (("quiet", 0), ("busy", args.busy)):
        with ExitStack() as stack:
            for _ in range(0 if world.rank else busy):
                loop = ["sh", "-c", "while kill -0 $PPID; do :; done"]
                stack.enter_context(ProcessTree(["taskset", "-c", cores, *loop], {}))
            for name, call in cases.items():
                samples = seconds_of(call, 4)[1:]
                while world.broadcast_object(sum(samples) < args.seconds / 2):
                    samples += seconds_of(call, len(samples) + 1)[1:]
                results[f"{load} {name}"] = 1e6 * statistics.median(samples)
    if world.rank == 0:
        print("RESULT", json.dumps(results))


def main() -> None:
    parser = command.parser_with_json(__doc__)
    parser.add_argument("--sizes", type=command.sizes, default="8,4K,64K,1M,16M", help="bytes")
    parser.add_argument("--runs", type=int, default=3, help="runs of each way")
    parser.add_argument("--seconds", type=float, default=0.2, help="time for a case in a run")
    parser.add_argument("--busy", type=int, default=4, help="busy processes")
    parser.add_argument("--bind", choices=("auto", "none"), default="auto", help="of pycoll's ranks")
    parser.add_argument("--rank", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank:
        rank_main(args)
        return
    from jax_tests import launch

    if why := launch.why_not():
        command.fail(why)
    runs: dict[str, list[dict[str, float]]] = {way: [] for way in WAYS}
    for way in [*WAYS] * args.runs:
        bind = args.bind if WAYS[way] else "none"
        program = [str(BENCH / "run.py"), "jax_collectives", *sys.argv[1:], "--rank"]
        done = launch.run(*WAYS[way], "--launcher", "env", "--bind", bind, *program)
        if done.returncode or ("REPLACE_JAX is on" in done.stderr) != bool(WAYS[way]):
            command.fail(f"{way}: {done.stderr[-2000:]}")
        command.say(f"{way}: run {len(runs[way]) + 1} of {args.runs}")
        runs[way].append(json.loads(done.stdout.partition("RESULT")[2].splitlines()[0]))
    times = {case: {way: statistics.median(r[case] for r in runs[way]) for way in WAYS} for case in runs["gloo"][0]}
    print(f"{'µs':30}" + "".join(f"{way:>10}" for way in WAYS))
    for case, row in times.items():
        print(f"{case:30}" + "".join(f"{value:10.0f}" for value in row.values()))
    settings = document.settings_of(args, "rank") | {"jax": version("jax")}
    document.save(args.json, "pycoll-jax-collectives/1", machine.summary(), settings=settings, microseconds=times)
    targets = Targets()
    for way, wanted in WANTED.items():
        for load in ("quiet", "busy"):
            gains = {case: row["gloo"] / row[way] for case, row in times.items() if case.startswith(load)}
            worst = min(gains, key=gains.__getitem__)
            targets.check(f"{way}, least speedup ({worst})", gains[worst], least=1)
            mean = statistics.geometric_mean(gains.values())
            targets.check(f"{way}, {load}, geometric mean", mean, least=wanted if load == "quiet" else 1)
    targets.exit()

"""What codecs cost the processors: bfloat16 beside float32 between two hosts, and two threads beside one. Needs root.

    sudo .venv/bin/python bench/run.py codec_cost --json out/codec-cost.json

An all-reduce averages Gaussian numbers with error feedback over an unlimited link, and the busiest rank's CPU time
counts. Threads encode one array, beside a plain copy in as many parts. All take turns, and medians count. The exit code
is 1 if a target is missed.

{"schema": "pycoll-codec-cost/1", "environment", "settings", "allreduce": {layout: {"codec dtype": ns an element}},
 "threads": {codec: [seconds with one, with two]}}
"""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import ml_dtypes
import numpy as np
from harness import machine
from harness.command import parser_with_json, say
from harness.document import save, settings_of
from harness.hosts import require_hosts, run_forks
from harness.targets import Targets
from harness.turns import take_turns

import pycoll
from pycoll import _core

DTYPES = {"float32": np.float32, "bfloat16": ml_dtypes.bfloat16}
ERRORS = {"int8": 0.02, "int4": 0.3, "elias:2": 0.8}  # A result may be so far from the mean, relative to its length.


def gaussian(seed: int, count: int) -> np.ndarray:
    return np.resize(np.random.default_rng(seed).standard_normal(1_000_003, np.float32), count)


def time_allreduces(count: int, rounds: int, rank: int) -> dict[str, float]:
    comm, values = pycoll.init(), gaussian(rank, count)
    exact, feedback = comm.allreduce(values[::997].copy(), "avg"), pycoll.Feedback(values)
    inputs = {name: values.astype(dtype) for name, dtype in DTYPES.items()}

    def sample(case: tuple[str, str]) -> float:
        codec, x = case[0], inputs[case[1]].copy()
        feedback.residual[:] = 0
        comm.barrier()
        begin = time.process_time()
        comm.allreduce(x, "avg", codec=codec, feedback=feedback)
        seconds = time.process_time() - begin
        if not np.linalg.norm(x[::997].astype(np.float32) - exact) < ERRORS[codec] * np.linalg.norm(exact):
            raise RuntimeError(f"{case} gave a wrong mean")
        return seconds

    cases = list(itertools.product(ERRORS, DTYPES))
    seconds = np.median(comm.allreduce(take_turns(cases, rounds, sample, warmup=1), "max"), 0)
    return {" ".join(case): 1e9 * float(each) / count for case, each in zip(cases, seconds, strict=True)}


def time_threads(codec: str, x: np.ndarray, rounds: int) -> list[float]:
    out, checksums = np.empty_like(x), set()

    def sample(threads: int) -> float:
        _core.set_codec_threads(threads)
        begin, wire = time.perf_counter(), out.view(np.uint8)
        if codec == "copy":
            with ThreadPoolExecutor(threads) as pool:
                list(pool.map(np.copyto, np.array_split(out, threads), np.array_split(x, threads)))
        else:
            wire = pycoll.codec.encode(x, codec, wire=wire)
        seconds = time.perf_counter() - begin
        checksums.add(_core.checksum(wire))
        return seconds

    seconds = np.median(take_turns([1, 2], rounds, sample, warmup=1), 0)
    if len(checksums) > 1:
        raise RuntimeError(f"{codec} gave other bytes with two threads")
    return [float(each) for each in seconds]


def main() -> None:
    parser, targets, costs = parser_with_json(__doc__), Targets(), {}
    parser.add_argument("--elements", type=int, default=16 << 20, help="of an all-reduce")
    parser.add_argument("--encoded", type=int, default=10**8, help="elements that the threads encode")
    parser.add_argument("--rounds", type=int, default=9, help="timed turns of each case")
    args, environment = parser.parse_args(), machine.summary()
    require_hosts()
    for layout, places in ("2x1", [0, 1]), ("2x2", [0, 0, 1, 1]):
        ns = costs[layout] = run_forks(places, partial(time_allreduces, args.elements, args.rounds), 300)[0]
        for codec in ERRORS:
            wide, half = (ns[f"{codec} {dtype}"] for dtype in DTYPES)
            targets.check(f"{layout}, {codec}: bfloat16 over float32's {wide:.2f} ns an element", half / wide, most=1)
    x = gaussian(0, args.encoded)
    threads = {codec: time_threads(codec, x, args.rounds) for codec in ("copy", "elias:2", "topk:0.01")}
    gains = {codec: one / two for codec, (one, two) in threads.items()}
    say(f"two threads copy {(bound := gains.pop('copy')):.2f} times as fast as one")
    for codec, gain in gains.items():
        targets.check(f"{codec}: two threads over one", gain, least=min(1.7, bound))
    save(args.json, "pycoll-codec-cost/1", environment, settings=settings_of(args), allreduce=costs, threads=threads)
    targets.exit()

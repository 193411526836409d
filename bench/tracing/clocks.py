"""Error of the clock alignment in timelines, on four hosts with known offset and drift. Needs root.

    python bench/run.py clocks --json out/clocks.json

Offsets are real, by time namespaces. Linux cannot let a namespace drift, so each rank's clock.now() is made to.
"""

import json
import os
import sys
import tempfile
import time

import numpy as np
from harness.command import parser_with_json
from harness.document import save
from harness.hosts import Hosts, as_ranks, output_of, require_hosts, run_on_each
from harness.launch import rank_command

import pycoll
from pycoll.runtime.monitor import clock

OFFSETS, DRIFTS = (0, 3, 17, 86400), (0, 50e-6, -100e-6, 20e-6)  # by rank: seconds, and seconds a second


def be_rank(rank: int, seconds: float) -> None:
    """Works as a training job does, and says how far the alignment is from rank 0's clock at its worst."""
    steady, start = clock.now, clock.now()

    def drifted(moment: int) -> int:
        return moment + int((moment - start) * DRIFTS[rank])

    clock.now = lambda: drifted(steady())
    comm, x, moments = pycoll.init(timeout=30), np.zeros(1 << 16, np.float32), []
    for _ in range(int(seconds / 0.02)):
        time.sleep(0.02)
        comm.allreduce(x)
        moments.append(steady())
    comm._observer.sample_clock()  # as at the job's end
    comm.barrier()
    if rank:
        own = np.array([drifted(moment) for moment in moments])
        alignment = clock.align(comm._observer.history().samples, own[0], own[-1])
        error = np.abs(alignment(own) - (np.array(moments) - OFFSETS[rank] * 10**9)).max()
        found = {"offset_s": OFFSETS[rank], "drift_ppm": DRIFTS[rank] * 1e6, "error_us": error / 1e3}
        print(json.dumps({**found, "uncertainty_us": alignment.uncertainty / 1e3}))


def main() -> None:
    parser = parser_with_json(__doc__)
    parser.add_argument("--seconds", type=float, default=30, help="duration of the job")
    args = parser.parse_args()
    if "RANK" in os.environ:
        return be_rank(int(os.environ["RANK"]), args.seconds)
    require_hosts()
    with Hosts(len(OFFSETS), "1gbit") as hosts, tempfile.TemporaryDirectory() as folder:
        variables = {"PYCOLL_HEARTBEAT": "5", "PYCOLL_TIMELINE": f"{folder}/timeline.json"}
        program = rank_command("run.py", "clocks", *sys.argv[1:])
        commands = [["unshare", "-fT", f"--monotonic={by}", *program] for by in OFFSETS]
        ends = run_on_each(hosts, as_ranks(hosts, commands), 2 * args.seconds + 60, variables)
    results = [json.loads(line) for line in output_of("a rank", ends).splitlines()]
    print(*map(json.dumps, results), sep="\n")
    save(args.json, "pycoll-clocks/1", seconds=args.seconds, results=results)
    sys.exit(any(each["error_us"] > each["uncertainty_us"] for each in results))

"""How well timelines align clocks: four hosts whose clocks are seconds apart and drift, against the truth. Root.

    python bench/clocks.py --json out/clocks.json

Offsets are real, by time namespaces. Linux cannot let a namespace drift, so each rank's clock.now() is made to.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from document import environment, write

import pycoll
from pycoll.trace import clock

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tools" / "hosts"))

from hosts import Hosts, missing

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
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    if "RANK" in os.environ:
        return be_rank(int(os.environ["RANK"]), args.seconds)
    if why := missing():
        sys.exit(why)
    with Hosts(len(OFFSETS), "1gbit") as hosts, tempfile.TemporaryDirectory() as folder:
        job = [f"WORLD_SIZE={hosts.count}", f"MASTER_ADDR={hosts.names[0]}", "MASTER_PORT=29500", "PYCOLL_HEARTBEAT=5"]
        job += [f"PYCOLL_TIMELINE={folder}/timeline.json", sys.executable, *sys.argv]
        lines = [["unshare", "-fT", f"--monotonic={by}", "env", f"RANK={i}", *job] for i, by in enumerate(OFFSETS)]
        ranks = [subprocess.Popen(hosts.on(i, line), stdout=subprocess.PIPE) for i, line in enumerate(lines)]
        said = [rank.communicate(timeout=2 * args.seconds + 60)[0] for rank in ranks]
    results = [json.loads(each) for each in said[1:]]
    print(*map(json.dumps, results), sep="\n")
    if args.json:
        head = {"schema": "pycoll-clocks/1", "environment": environment(), "seconds": args.seconds}
        write(args.json, {**head, "results": results})
    sys.exit(any(each["error_us"] > each["uncertainty_us"] for each in results))


if __name__ == "__main__":
    main()

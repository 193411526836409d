"""What bench/survivors.py measures, with Open MPI's ULFM in place of pycoll: Revoke, Shrink, and the sum again.

    .venv/bin/python bench/survivors_ulfm.py --ranks 4 --count 50 --json out.json

mpi4py calls it. Open MPI's default collectives hang after a death, so the basic ones are used, as its manual says.
With --pycoll it is pycoll that goes on, over its MPI transport.

JSON: as bench/survivors.py, "transport" being "ulfm" or "mpi".
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import numpy as np
from document import environment, write

COUNT, LIMIT = 1 << 20, 20  # of the array; seconds that one time may take
LINE = "mpirun --with-ft ulfm --mca coll basic,libnbc,self,inter,sync,ftagree --map-by :OVERSUBSCRIBE --bind-to none"


def rank(victim: int, after: float) -> None:
    """Prints the clock when it dies, and when it has the first right sum of fewer."""
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    comm.Set_errhandler(MPI.ERRORS_RETURN)
    number, size, all_of_them = comm.rank, comm.size, sum(range(1, comm.size + 1))
    x, total = np.full(COUNT, number + 1, np.float32), np.empty(COUNT, np.float32)
    if number == victim:
        threading.Timer(after, die).start()
    while True:
        try:
            comm.Allreduce(x, total)
        except MPI.Exception:
            comm.Revoke()
            comm = comm.Shrink()
            continue
        if (total == all_of_them - (victim + 1)).all() and comm.size == size - 1:
            say(time.monotonic())
            break
        if not (total == all_of_them).all():
            say("wrong")
            break
    os._exit(0)


def pycoll_rank(victim: int, after: float) -> None:
    import pycoll

    comm = pycoll.init(LIMIT / 2, "mpi", on_failure="continue")
    x, total = np.full(COUNT, comm.rank + 1, np.float32), np.empty(COUNT, np.float32)
    if comm.rank == victim:
        threading.Timer(after, die).start()
    while True:
        members = comm.allreduce(x, out=total, wait=False).members
        if not (total == sum(members) + len(members)).all():
            say("wrong")
        if victim not in members:
            break
    say(time.monotonic())
    comm.barrier()
    os._exit(0)


def die() -> None:
    say(time.monotonic())
    os.kill(os.getpid(), signal.SIGKILL)


def say(what: object) -> None:
    os.write(1, f"{what}\n".encode())


def once(size: int, draw: random.Random) -> tuple[str, float]:
    """ "hung", "wrong" or "", and the milliseconds."""
    script = [sys.executable, *sys.argv, "--rank", str(draw.randrange(size)), str(draw.uniform(0, 0.1))]
    allowed = {f"{name}_ALLOW_RUN_AS_ROOT{end}": "1" for name in ("OMPI", "PRTE") for end in ("", "_CONFIRM")}
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    line = [*LINE.split(), "-n", str(size), *script]
    with subprocess.Popen(line, env={**os.environ, **allowed, "PATH": path}, stdout=subprocess.PIPE, text=True) as job:
        try:
            said = job.communicate(timeout=LIMIT)[0].split()
        except subprocess.TimeoutExpired:
            job.terminate()
            return "hung", 0.0
    if "wrong" in said:
        return "wrong", 0.0
    clocks = sorted(map(float, said))
    return ("", 1e3 * (clocks[-1] - clocks[0])) if len(clocks) == size else ("hung", 0.0)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--count", type=int, default=50, help="of deaths (50)")
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--pycoll", action="store_true")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", metavar="FILE", help="write results there as well")
    parser.add_argument("--rank", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank:
        (pycoll_rank if args.pycoll else rank)(int(args.rank[0]), float(args.rank[1]))
    draw, ms = random.Random(args.seed), []
    row = {
        "transport": "mpi" if args.pycoll else "ulfm",
        "ranks": args.ranks,
        "count": args.count,
        "hung": 0,
        "wrong": 0,
    }
    for _ in range(args.count):
        trouble, taken = once(args.ranks, draw)
        if trouble:
            row[trouble] += 1  # type: ignore[operator]
        else:
            ms.append(taken)
    median, late = np.percentile(ms, [50, 99]) if ms else (0.0, 0.0)
    print(
        f"{row['transport']}, {args.ranks} ranks, {args.count} deaths: {row['hung']} hung, {row['wrong']} wrong; "
        f"next sum after {median:.1f} ms (median), {late:.1f} (p99), {max(ms, default=0):.1f} (most)"
    )
    if args.json:
        settings = {key: value for key, value in vars(args).items() if key not in ("json", "rank")}
        head = {"schema": "pycoll-survivors/1", "environment": environment(), "settings": settings}
        write(args.json, {**head, "results": [{**row, "ms": ms}]})


if __name__ == "__main__":
    main()

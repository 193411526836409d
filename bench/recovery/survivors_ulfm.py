"""What bench/run.py survivors measures, with Open MPI's ULFM in place of pycoll: Revoke, Shrink, and the sum again.

    .venv/bin/python bench/run.py survivors_ulfm --ranks 4 --count 50 --json out.json

mpi4py calls it. Open MPI's default collectives hang after a death, so the basic ones are used, as its manual says.
With --pycoll it is pycoll that goes on, over its MPI transport.

JSON: as bench/run.py survivors, "transport" being "ulfm" or "mpi".
"""

import argparse
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
from harness.deaths import COUNT, LIMIT, die_after, measure, note, parser_of_deaths, recovery_ms, sum_until_loss
from harness.launch import AS_ROOT, OPEN_MPI_OPTIONS, rank_command
from harness.processes import ProcessTree

LINE = "mpirun --with-ft ulfm --mca coll basic,libnbc,self,inter,sync,ftagree"


def rank(victim: int, after: float) -> None:
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    comm.Set_errhandler(MPI.ERRORS_RETURN)
    number, size, all_of_them = comm.rank, comm.size, sum(range(1, comm.size + 1))
    x, total = np.full(COUNT, number + 1, np.float32), np.empty(COUNT, np.float32)
    if number == victim:
        die_after(number, after)
    while True:
        try:
            comm.Allreduce(x, total)
        except MPI.Exception:
            comm.Revoke()
            comm = comm.Shrink()
            continue
        if (total == all_of_them - (victim + 1)).all() and comm.size == size - 1:
            note(number, "recovered")
            break
        if not (total == all_of_them).all():
            note(number, "wrong")
            break
    os._exit(0)


def pycoll_rank(victim: int, after: float) -> None:
    import pycoll

    sum_until_loss(pycoll.init(LIMIT / 2, "mpi", on_failure="continue"), victim, after)
    os._exit(0)


def once(args: argparse.Namespace, size: int, victim: int, after: float) -> float | str:
    script = rank_command("run.py", "survivors_ulfm", *sys.argv[1:], "--rank", victim, after)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    line = [*LINE.split(), *OPEN_MPI_OPTIONS, "-n", str(size), *script]
    with ProcessTree(line, AS_ROOT | {"PATH": path}, stdout=subprocess.PIPE, text=True) as job:
        try:
            return recovery_ms(job.communicate(timeout=LIMIT)[0], size)
        except subprocess.TimeoutExpired:
            return "hung"


def main() -> None:
    parser = parser_of_deaths(__doc__)
    parser.add_argument("--pycoll", action="store_true", help="measure pycoll's MPI transport instead")
    parser.add_argument("--rank", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank:
        (pycoll_rank if args.pycoll else rank)(int(args.rank[0]), float(args.rank[1]))
    measure(args, "mpi" if args.pycoll else "ulfm", once)

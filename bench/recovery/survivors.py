"""Recovery time on one machine: from the kill of a rank to the survivors' next all-reduce.

    .venv/bin/python bench/run.py survivors --ranks 4 --count 200 --json out.json

Each time, ranks sum 4 MiB again and again through a ContinuingCommunicator, until at a random moment a random one of
them is killed by SIGKILL. The others finish the operation that this interrupts. Every sum is checked. Printed are the
milliseconds from the death to the last survivor's sum. (For ranks on several hosts: hosts_lost.py.)

JSON: {"schema": "pycoll-survivors/1", "environment", "settings", "results": [{"transport", "ranks", "count", "hung",
"wrong", "ms": [...]}]}
"""

import argparse

from harness.deaths import LIMIT, measure, parser_of_deaths, recovery_ms, sum_until_loss
from support.launch import run_forked

import pycoll
from pycoll.comm.continuing import ContinuingCommunicator

TARGET = 2000  # milliseconds, at most; else the exit code is 1


def once(args: argparse.Namespace, size: int, victim: int, after: float) -> float | str:
    def body(world: pycoll.Communicator) -> None:
        sum_until_loss(ContinuingCommunicator(world), victim, after)

    ranks = run_forked(size, body, LIMIT, LIMIT / 2, args.transport)
    is_right = all(rank.code == 0 for number, rank in enumerate(ranks) if number != victim)
    found = recovery_ms("".join(rank.output for rank in ranks), size)
    return found if is_right or found == "hung" else "wrong"


def main() -> None:
    parser = parser_of_deaths(__doc__)
    parser.add_argument("--transport", choices=("shm", "tcp"), default="shm", help="transport between the ranks")
    args = parser.parse_args()
    measure(args, args.transport, once, TARGET)

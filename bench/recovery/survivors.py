"""Recovery time on one machine: from the kill of a rank to the survivors' next all-reduce.

    .venv/bin/python bench/survivors.py --ranks 4 --count 200 --json out.json

Each time, ranks sum 4 MiB again and again through a ContinuingCommunicator, until at a random moment a random one of
them is killed by SIGKILL. The others finish the operation that this interrupts. Every sum is checked. Printed are the
milliseconds from the death to the last survivor's sum. (For ranks on several hosts: hosts_lost.py.)

JSON: {"schema": "pycoll-survivors/1", "environment", "settings", "results": [{"transport", "ranks", "count", "hung",
"wrong", "ms": [...]}]}
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import threading
import time

import numpy as np
from harness.deaths import measure, parser_of_deaths
from harness.launch import free_address

import pycoll
from pycoll.comm.continuing import ContinuingCommunicator

COUNT = 1 << 20
TARGET = 2000  # milliseconds, at most; else the exit code is 1
LIMIT = 20  # seconds that one time may take


def rank(number: int, size: int, address: str, transport: str, victim: int, after: float, out: int) -> None:
    """Writes "CLOCK" when it dies, and when it has the first sum of fewer."""
    try:
        world = pycoll.init(LIMIT / 2, transport, rank=number, size=size, address=address)
        comm = ContinuingCommunicator(world)
        x = np.empty(COUNT, np.float32)
        if number == victim:
            threading.Timer(after, die, (out,)).start()
        while True:
            x[:] = number + 1
            work = comm.allreduce(x, wait=False)
            members = work.members
            if not (x == sum(members) + len(members)).all():
                os.write(out, b"wrong\n")
            if victim not in members:
                os.write(out, f"{time.monotonic()}\n".encode())
                break
        comm.barrier()
    except pycoll.Error as error:
        os.write(out, f"{type(error).__name__}\n".encode())
    finally:
        os._exit(0)


def die(out: int) -> None:
    os.write(out, f"{time.monotonic()}\n".encode())
    os.kill(os.getpid(), signal.SIGKILL)


def once(args: argparse.Namespace, size: int, victim: int, after: float) -> float | str:
    address = free_address()
    pipes, children = [os.pipe() for _ in range(size)], []
    for number in range(size):
        child = os.fork()
        if not child:
            rank(number, size, address, args.transport, victim, after, pipes[number][1])
        children.append(child)
    guard = threading.Timer(LIMIT, lambda: [os.kill(child, signal.SIGKILL) for child in children])
    guard.start()
    for child in children:
        os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)  # not reaped yet: the guard's numbers stay theirs
    guard.cancel()
    for child in children:
        os.waitpid(child, 0)
    said = []
    for reader, writer in pipes:
        os.close(writer)
        with os.fdopen(reader) as file:
            said.append(file.read().split())
    if any(len(words) != 1 for words in said):
        return "wrong" if any("wrong" in words for words in said) else "hung"
    try:
        clocks = [float(words[0]) for words in said]
    except ValueError:
        print(said, file=sys.stderr)
        return "wrong"
    return 1e3 * (max(clocks) - clocks[victim])


def main() -> None:
    parser = parser_of_deaths(__doc__)
    parser.add_argument("--transport", choices=("shm", "tcp"), default="shm", help="transport between the ranks")
    args = parser.parse_args()
    measure(args, args.transport, once, TARGET)

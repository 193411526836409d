"""How soon the others of one machine have their next sum when a rank is killed in a stream of allreduces.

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
import random
import signal
import socket
import sys
import threading
import time
from typing import Any

import numpy as np
from document import environment, write

import pycoll
from pycoll.comm.continuing import ContinuingCommunicator

COUNT = 1 << 20
LIMIT = 20  # seconds that one time may take


def rank(number: int, size: int, port: int, transport: str, victim: int, after: float, out: int) -> None:
    """Writes "CLOCK" when it dies, and when it has the first sum of fewer."""
    try:
        world = pycoll.init(LIMIT / 2, transport, rank=number, size=size, address=f"127.0.0.1:{port}")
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


def once(size: int, transport: str, draw: random.Random) -> tuple[str, float]:
    """ "hung", "wrong" or "", and the milliseconds."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    victim, after = draw.randrange(size), draw.uniform(0, 0.1)
    pipes, children = [os.pipe() for _ in range(size)], []
    for number in range(size):
        child = os.fork()
        if not child:
            rank(number, size, port, transport, victim, after, pipes[number][1])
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
        return ("wrong" if any("wrong" in words for words in said) else "hung"), 0.0
    try:
        clocks = [float(words[0]) for words in said]
    except ValueError:
        return f"wrong: {said}", 0.0
    return "", 1e3 * (max(clocks) - clocks[victim])


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--count", type=int, default=200, help="of deaths, for each number of ranks (200)")
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 8])
    parser.add_argument("--transport", choices=("shm", "tcp"), default="shm")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", metavar="FILE", help="write results there as well")
    args = parser.parse_args()
    results: list[dict[str, Any]] = []
    for size in args.ranks:
        draw, row = random.Random(f"{args.seed}:{size}"), {"hung": 0, "wrong": 0}
        ms: list[float] = []
        for _ in range(args.count):
            trouble, taken = once(size, args.transport, draw)
            if trouble:
                row["hung" if trouble == "hung" else "wrong"] += 1
                print(trouble, file=sys.stderr)
            else:
                ms.append(taken)
        median, late = np.percentile(ms, [50, 99]) if ms else (0.0, 0.0)
        print(
            f"{args.transport}, {size} ranks, {args.count} deaths: {row['hung']} hung, {row['wrong']} wrong; next sum "
            f"after {median:.1f} ms (median), {late:.1f} (p99), {max(ms, default=0):.1f} (most)",
            flush=True,
        )
        results.append({"transport": args.transport, "ranks": size, "count": args.count, **row, "ms": ms})
    if args.json:
        settings = {key: value for key, value in vars(args).items() if key != "json"}
        head = {"schema": "pycoll-survivors/1", "environment": environment(), "settings": settings}
        write(args.json, {**head, "results": results})
    sys.exit(any(row["hung"] or row["wrong"] for row in results))


if __name__ == "__main__":
    main()

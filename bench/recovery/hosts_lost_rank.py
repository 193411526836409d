"""One host of hosts_lost.py: forks a rank for each time.

hosts_lost_rank.py TIMES SEED HOST NAMES...      the variable LOSSES has the kinds, with commas
hosts_lost_rank.py calm SECONDS HOST NAMES...    is a rank itself, which computes and sums
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import time

import numpy as np

import pycoll

KINDS = ("killed", "stopped", "cut off")
LIMIT = 10.0  # seconds in which a loss must be noticed


def main() -> None:
    host, names = int(sys.argv[3]), sys.argv[4:]
    if sys.argv[1] == "calm":
        stay_calm(float(sys.argv[2]), host, names)
    else:
        lose_some(int(sys.argv[1]), int(sys.argv[2]), host, names)


def lose_some(times: int, seed: int, host: int, names: list[str]) -> None:
    for i in range(times):
        child = os.fork()
        if not child:
            rank(i, random.Random(f"{seed}:{i}"), host, names)
        signal.signal(signal.SIGALRM, lambda *_, i=i, child=child: (say(i, "silent", host), os.kill(child, 9)))
        signal.alarm(int(3 * LIMIT))
        _, status = os.waitpid(child, os.WUNTRACED)
        if os.WIFSTOPPED(status):
            time.sleep(0.4)  # by then the others know
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
        elif os.WIFSIGNALED(status):
            say(i, "killed", host)  # now its connections are closed
        signal.alarm(0)


def say(i: int, what: str, rank: int) -> None:
    line = json.dumps({"time": i, "what": what, "rank": rank, "clock": time.monotonic()})
    os.write(1, f"{line}\n".encode())


def rank(i: int, draw: random.Random, host: int, names: list[str]) -> None:
    kinds = os.environ["LOSSES"].split(",")
    victim, kind, after = draw.randrange(len(names)), kinds[i % len(kinds)], draw.uniform(0, 0.1)
    try:
        comm = pycoll.init(rank=host, size=len(names), address=f"{names[0]}:{20000 + i}", timeout=LIMIT)
        x = np.empty(1 << 18, np.float32)
        moment = time.monotonic() + after
        while True:
            part = x[: draw.choice((1, 1000, 50_000, 1 << 18))]
            part[:] = host
            comm.allreduce(part)
            if not (part == sum(range(len(names)))).all():
                say(i, "a wrong sum", host)
            if host == victim and time.monotonic() > moment:
                lose(i, kind, host)
    except pycoll.PeerFailed as error:
        say(i, f"PeerFailed {error.rank}", host)
        go_on(i, comm, host)
    except pycoll.Timeout:
        say(i, "silent", host)
    except pycoll.Error as error:
        say(i, f"{type(error).__name__}: {error}", host)
    finally:
        os._exit(0)


def go_on(i: int, comm: pycoll.Communicator, host: int) -> None:
    try:
        comm = comm.shrink()
        x = np.full(1 << 20, host, np.float32)
        comm.allreduce(x)
        say(i, "went on" if (x == sum(comm.members)).all() else "a wrong sum", host)
    except pycoll.Error as error:
        say(i, f"stuck: {error}", host)


def stay_calm(seconds: float, host: int, names: list[str]) -> None:
    end, x, matrix = time.monotonic() + seconds, np.ones(1 << 16, np.float32), np.ones((700, 700), np.float32)
    try:
        comm = pycoll.init(rank=host, size=len(names), address=f"{names[0]}:20000", timeout=LIMIT)
        while comm.allreduce(np.array([time.monotonic() < end])).all():
            matrix @ matrix
            comm.allreduce(x.copy())
        say(0, "calm", host)
    except pycoll.Error as error:
        say(0, f"{type(error).__name__}: {error}", host)


def lose(i: int, kind: str, host: int) -> None:
    if kind != "killed":
        say(i, kind, host)
    if kind == "cut off":
        subprocess.run(["ip", "link", "set", "eth0", "down"], check=True)
        time.sleep(0.5)
        subprocess.run(["ip", "link", "set", "eth0", "up"], check=True)
        os._exit(0)
    os.kill(os.getpid(), signal.SIGKILL if kind == "killed" else signal.SIGSTOP)


if __name__ == "__main__":
    main()

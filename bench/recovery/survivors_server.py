"""How long workers wait when a rank of a parameter server is killed, and whether a push is lost.

    .venv/bin/python bench/run.py survivors_server --ranks 4 --count 50 --json out.json

Each rank is a worker and serves a shard of 4 MiB of parameters. Every push adds one to all of them, and every pull is
checked. Printed is the longest push_pull of any survivor.

JSON: as bench/run.py survivors, "transport" being "parameter server".
"""

import argparse
import importlib
import itertools
import os
import queue
import signal
import threading
import time
from typing import Any

import torch
from harness.deaths import COUNT, LIMIT, measure, parser_of_deaths
from harness.launch import free_address
from harness.processes import FORK, forked

import pycoll


def rank(number: int, size: int, address: str, victim: int, after: float, said: Any) -> None:
    """Says its longest wait in milliseconds, or "wrong", after its third push since the death."""
    comm, x = pycoll.init(LIMIT / 2, rank=number, size=size, address=address), torch.nn.Parameter(torch.zeros(COUNT))
    changes: list[list[int]] = []
    optimizer, gradients = torch.optim.SGD([x], 1.0), {"x": -torch.ones(COUNT)}
    server = pycoll.ParameterServer(optimizer, [("x", x)], comm, on_failure="continue", on_members=changes.append)
    longest, right, since = 0.0, True, 0
    for pushes in itertools.count(1):
        if (number, pushes) == (victim, 3):
            threading.Timer(after, os.kill, (os.getpid(), signal.SIGKILL)).start()
        begin = time.monotonic()
        server.push_pull(gradients)
        longest = max(longest, time.monotonic() - begin)
        right &= bool(((x - pushes).abs() < 0.01).all())
        since += bool(changes)
        if since == 3:
            said.put(1e3 * longest if right else "wrong")


def once(_: argparse.Namespace, size: int, victim: int, after: float) -> float | str:
    said, address = FORK.Queue(), free_address()
    try:
        with forked(size, lambda number: rank(number, size, address, victim, after, said)):
            waits = [said.get(timeout=LIMIT) for _ in range(size - 1)]
        return "wrong" if "wrong" in waits else max(waits)
    except queue.Empty:
        return "hung"


def main() -> None:
    torch.set_num_threads(1)
    importlib.import_module("torch._dynamo")  # a process's first optimizer does, for seconds: once for all ranks
    measure(parser_of_deaths(__doc__).parse_args(), "parameter server", once)

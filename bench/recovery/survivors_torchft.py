"""What bench/run.py survivors measures, with torchft's Manager and Lighthouse over Gloo in place of pycoll.

    .venv/bin/python bench/run.py survivors_torchft --ranks 4 --count 20 --json out.json

Each rank is a replica. torchft waits 60 s by default, and 5 s for a heartbeat; here --timeout stands for both.

JSON: as bench/run.py survivors, "transport" being "torchft".
"""

import argparse
import importlib.metadata
import logging
import queue
import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from harness.deaths import measure, parser_of_deaths
from harness.processes import FORK, forked
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer

COUNT, LIMIT = 1 << 20, 30  # of the array; seconds that one time may take


def lighthouse(size: int, timeout: float, said: Any) -> None:
    server = LighthouseServer("127.0.0.1:0", size - 1, 100, 10, round(1e3 * timeout))
    said.put(f"http://127.0.0.1:{server.address().rpartition(':')[2]}")
    time.sleep(LIMIT)


def replica(number: int, size: int, address: str, timeout: float, victim: int, said: Any) -> None:
    """Says the clock at its first sum of all, and at its first sum of fewer after that; None if that is wrong."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(timedelta(seconds=timeout)),
        load_state_dict=lambda _: None,
        state_dict=dict,
        min_replica_size=size - 1,
        use_async_quorum=False,
        timeout=timedelta(seconds=timeout),
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        lighthouse_addr=address,
        replica_id=str(number),
        hostname="127.0.0.1",
    )
    x, total = torch.empty(COUNT), sum(range(1, size + 1))
    awaited = [(size, total), (size - 1, total - victim - 1)]
    while True:
        manager.start_quorum()
        manager.allreduce(x.fill_(number + 1), reduce_op=dist.ReduceOp.SUM).wait()
        if manager.should_commit() and awaited and manager.num_participants() == awaited[0][0]:
            right = bool((x == awaited.pop(0)[1]).all())
            said.put(time.monotonic() if right else None)


def once(args: argparse.Namespace, size: int, victim: int, after: float) -> float | str:
    said = FORK.Queue()
    try:
        with forked(1, lambda _: lighthouse(size, args.timeout, said)):
            address = said.get(timeout=LIMIT)
            with forked(size, lambda number: replica(number, size, address, args.timeout, victim, said)) as replicas:
                clocks = [said.get(timeout=LIMIT) for _ in range(size)]
                time.sleep(0.1 + after)  # by then the victim has let go of the queue
                death = time.monotonic()
                replicas[victim].kill()
                clocks += [said.get(timeout=LIMIT) for _ in range(size - 1)]
        return "wrong" if None in clocks else 1e3 * (max(clocks) - death)
    except queue.Empty:
        return "hung"


def main() -> None:
    parser = parser_of_deaths(__doc__)
    parser.add_argument("--timeout", type=float, default=1, help="Gloo and heartbeat timeout, in seconds")
    parser.set_defaults(torchft=importlib.metadata.version("torchft"))
    torch.set_num_threads(1)
    logging.disable()
    measure(parser.parse_args(), "torchft", once)

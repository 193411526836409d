"""CPU time of `pycoll top --web` with a page open, and of the ranks that answer it.

pycoll run -n 16 bench/run.py top_cost --json out/top-cost.json
"""

import json
import subprocess
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
from harness.command import parser_with_json
from harness.document import save
from harness.launch import PYCOLL

import pycoll

VIEWS = 60


def processor_seconds(threads: list[Path]) -> float:
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


def watch(monitors: list[Path]) -> dict[str, float]:
    """Percent of one core."""
    top = subprocess.Popen([*PYCOLL, "top", "--web"], stdout=subprocess.PIPE, text=True)
    try:
        stream = urllib.request.urlopen(top.stdout.readline().replace("/?", "/views?"), timeout=10)
        views = (json.loads(line[5:]) for line in stream if line.startswith(b"data:"))
        next(views)
        whose = {"top": list(Path(f"/proc/{top.pid}/task").iterdir()), "all ranks": monitors}
        begin, before = time.monotonic(), {who: processor_seconds(threads) for who, threads in whose.items()}
        for _ in range(VIEWS):
            assert sum(row["bytes_per_second"] > 0 for row in next(views)["ranks"]) == len(monitors)
        seconds = time.monotonic() - begin
        return {who: 100 * (processor_seconds(threads) - before[who]) / seconds for who, threads in whose.items()}
    finally:
        top.terminate()


def main() -> None:
    parser = parser_with_json(__doc__)
    args = parser.parse_args()
    comm, x = pycoll.init(), np.zeros(1 << 16, np.float32)
    own = next(thread.native_id for thread in threading.enumerate() if thread.name == "pycoll monitor")
    monitors = comm.gather_object(Path(f"/proc/{own}/task/{own}"))
    watching = ThreadPoolExecutor().submit(watch, monitors) if monitors else None
    while not x[0]:
        time.sleep(0.05)
        x[0] = bool(watching and watching.done())
        for _ in range(4):
            comm.allreduce(x)
        pycoll.trace.step()
    if watching:
        print(", ".join(f"{who}: {percent:.2f} % of a core" for who, percent in watching.result().items()))
        save(args.json, "pycoll-top-cost/1", ranks=comm.size, percent_of_a_core=watching.result())

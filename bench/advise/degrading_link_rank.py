"""Trains over hosts until a link is reported, or for 20 s; what the last host sends becomes slow meanwhile."""

import logging
import subprocess
import sys
import time

import numpy as np

import pycoll

logging.basicConfig(stream=sys.stdout, format="%(message)s")
SHAPE = "tc qdisc change dev eth0 root handle 1: tbf rate 20mbit burst 16kb latency 100ms"

with pycoll.init(timeout=30) as comm:
    seen: list[object] = []
    watch = pycoll.SlownessWatch(window=5, callback=lambda slow: slow.rank is None and seen.append(slow), comm=comm)
    gradient, begin, step = np.ones(50_000, np.float32), time.monotonic(), 0
    while not seen:
        if step == 60:
            assert not seen, seen
            if comm.rank == comm.size - 1:
                subprocess.run(SHAPE.split(), check=True, timeout=10)
        time.sleep(0.005)
        with watch.waiting():
            comm.allreduce(gradient, "avg")
        watch.step()
        step += 1
        assert time.monotonic() - begin < 20, "no link was reported"

"""Ranks under `pycoll run --elastic` that fail or hang: elastic_endings.py CASE. All ignore SIGTERM."""

import os
import signal
import sys
import time
import urllib.request

import pycoll

case = sys.argv[1]
signal.signal(signal.SIGTERM, lambda *_: None)
if case == "one_fails_before_init" and os.environ["RANK"] == "1":
    sys.exit(7)
if case == "all_fail" and "PYCOLL_JOIN" in os.environ:
    time.sleep(3600)
comm = pycoll.init(on_failure="continue").grow()
member = comm.members[comm.rank]
if case == "all_fail":
    time.sleep(0.5 * member)
    sys.exit(7)
if member == 1:
    os._exit(9) if case == "one_dies" else time.sleep(3600)
if comm.generation == 0:
    comm.timeout, before = 4, comm.timeout  # This is how long the others wait for the rank that hangs.
    comm.barrier()
    comm.timeout = before
while case == "one_dies" or (case == "one_is_replaced" and 3 not in comm.members):
    time.sleep(0.02)
    comm.grow()
if case == "one_is_replaced" and member == 3:
    host, port = os.environ["PYCOLL_METRICS"].split(":")
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{host}:{int(port) + 1}") as page:
        assert 'rank="3"' in page.read().decode()
    print(f"member 3 has local rank {os.environ['LOCAL_RANK']} and serves its metrics")

"""A job that admits newcomers until a file is gone: listening.py FILE KIND. Each rank prints its ports as JSON."""

import json
import os
import sys
import time
from pathlib import Path

import numpy as np

import pycoll
from pycoll.runtime.bootstrap import group
from pycoll.runtime.monitor.observer import observer

running, kind = Path(sys.argv[1]), sys.argv[2]
if kind == "traced":  # Monitors open a port only in a job of several machines.
    group.node_key = lambda: f"node {os.getpid()}"
if kind == "vacant":  # As under another launcher: `pycoll run` tells new ranks itself where to join.
    del os.environ["PYCOLL_RUN_RANK"]
comm = pycoll.init(60, "tcp", on_failure="continue")
if kind == "vacant":  # The rendezvous opens again while a first rank is missing.
    if comm.grow().rank == 2:
        comm.close()
        sys.exit()
    comm.grow().grow()
handover = pycoll.Handover(comm=comm) if kind == "handover" else None
ports = {"data": comm._roster.tcp_link.port, "monitor": observer().card()[2]}
ports["rendezvous"] = int(os.environ["MASTER_PORT"])
about = {"rank": comm.rank, "pid": os.getpid(), "ports": ports, "join": comm.join_address if kind != "plain" else ""}
print(json.dumps(about), flush=True)
while comm.allreduce(np.array([running.exists()]), "min")[0]:
    assert comm.allreduce(np.ones(1000))[0] == comm.size == 2
    if kind != "plain":
        handover.grow(0) if handover else comm.grow()
    time.sleep(0.01)

"""One rank on each of three hosts, of which the last is cut off: hosts_apart.py FOLDER HOW [ITS WEIGHT].

cut: while all sum. paused: as a virtual machine is, until the others have gone on and made another group.
healed: as cut, but then the link comes back, and with it what that rank has said of the others.
"""

import gc
import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np

import pycoll

folder, how, *weight = sys.argv[1:]


def wait_for(*marks: str) -> None:
    """The test ends a job that waits for too long."""
    while not all(Path(folder, mark).exists() for mark in marks):
        time.sleep(0.01)


if os.environ["RANK"] == "2" and weight:
    os.environ["PYCOLL_WEIGHT"] = weight[0]
comm = pycoll.init(timeout=20, on_failure="continue")
me = comm.members[comm.rank]
comm.barrier()
Path(folder, f"ready-{me}").touch()
if me == 2:
    wait_for("ready-0", "ready-1")
    subprocess.run(["ip", "link", "set", "eth0", "down"], check=True)
    if how == "paused":
        grown = f"until [ -e {shlex.quote(folder)}/grown ]; do sleep 0.05; done"
        subprocess.Popen(["sh", "-c", f"{grown}; ip link set eth0 up; sleep 1; kill -CONT {os.getpid()}"])
        os.kill(os.getpid(), signal.SIGSTOP)
try:
    comm.allreduce(np.ones(1))
    if how == "healed":
        wait_for("stopped")
        for _ in range(25):  # What it has said is retransmitted meanwhile, and must change nothing.
            time.sleep(0.1 * me)
            comm.barrier()
except pycoll.PartitionLost:
    print(f"{me} stops", flush=True)
    if how == "healed":
        subprocess.run(["ip", "link", "set", "eth0", "up"], check=True)
    Path(folder, "stopped").touch()
    if how == "healed":
        wait_for("on-0", "on-1")
    os._exit(0)
print(f"{me} goes on with {comm.members}", flush=True)
Path(folder, f"on-{me}").touch()
if how == "paused" and me != 2:
    if me == 0:
        newcomer = "import pycoll, time; pycoll.init(); time.sleep(60)"
        subprocess.Popen([sys.executable, "-c", newcomer], env=os.environ | {"PYCOLL_JOIN": comm.join_address})
    while comm.grow().size < 3:
        time.sleep(0.02)
    pycoll.init()
    gc.collect()  # of the first group nothing is left
    Path(folder, "grown").touch()
    wait_for("stopped")
os._exit(0)

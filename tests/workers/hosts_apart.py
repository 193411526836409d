"""One rank on each of three hosts, of which the last is cut off: hosts_apart.py HOW [ITS WEIGHT].

cut: while all sum. paused: as a virtual machine is, until the others have gone on and made another group.
healed: as cut, but then the link comes back, and with it what that rank has said of the others.
"""

import gc
import os
import signal
import subprocess
import sys
import time

import numpy as np

import pycoll

how = sys.argv[1]
if os.environ["RANK"] == "2" and len(sys.argv) > 2:
    os.environ["PYCOLL_WEIGHT"] = sys.argv[2]
comm = pycoll.init(timeout=20, on_failure="continue")
me = comm.members[comm.rank]
comm.barrier()
if me == 2:
    time.sleep(0.3)
    subprocess.run(["ip", "link", "set", "eth0", "down"], check=True)
    if how == "paused":
        subprocess.Popen(["sh", "-c", f"sleep 4; ip link set eth0 up; sleep 1; kill -CONT {os.getpid()}"])
        os.kill(os.getpid(), signal.SIGSTOP)
try:
    comm.allreduce(np.ones(1))
    for _ in range(45 if how == "healed" else 0):
        time.sleep(0.1 * me)
        comm.barrier()
except pycoll.PartitionLost:
    print(f"{me} stops", flush=True)
    if how == "healed":
        subprocess.run(["ip", "link", "set", "eth0", "up"], check=True)
        time.sleep(3)
    os._exit(0)
print(f"{me} goes on with {comm.members}", flush=True)
if how == "paused" and me != 2:
    if me == 0:
        newcomer = "import pycoll, time; pycoll.init(); time.sleep(2)"
        subprocess.Popen([sys.executable, "-c", newcomer], env=os.environ | {"PYCOLL_JOIN": comm.join_address})
    while comm.grow().size < 3:
        time.sleep(0.02)
    pycoll.init()
    gc.collect()  # of the first group nothing is left
    time.sleep(8)
os._exit(0)

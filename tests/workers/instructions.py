"""A rank of two that call allreduce on 8 bytes, in place; rank 1 does so under callgrind. See test_instructions.py."""

import os
import subprocess
import sys
import time
from pathlib import Path

ENTRY = "pycoll::Communicator::run(pycoll::Call&)"  # where every call from Python enters the core, once
COUNTED = "PYCOLL_TEST_COUNTED"  # in the environment of the process that callgrind runs
COMPARED = 20  # calls that write an event, and as many that do not


def await_sleep(begun, call: int) -> None:
    """Until rank 0 has begun the call, and its main thread sleeps in it."""
    until = time.monotonic() + 60
    while begun[0] != call or Path(f"/proc/{begun[1]}/stat").read_text().rpartition(")")[2].split()[0] != "S":
        assert time.monotonic() < until, f"rank 0 has not come to call {call}"
        time.sleep(0.001)


def main(folder: Path, calls: int) -> None:
    import numpy as np

    import pycoll

    with pycoll.init(timeout=60) as comm:
        x = np.ones(2, np.float32)
        begun = np.memmap(folder / "begun", np.int64, "r+", shape=2)  # rank 0's latest call, and its pid
        if COUNTED in os.environ:  # Python's start takes a quarter of the time if it is not counted.
            subprocess.run(["vgdb", f"--pid={os.getpid()}", "instrumentation", "on"], check=True, timeout=60)
        for _ in range(calls):
            comm.allreduce(x)
        # Only the core's instructions are compared from here on, so the loop may make sure that rank 1 never waits.
        for call in range(1, 2 * COMPARED + 2):
            comm._trace.paused = call > COMPARED
            if comm.rank == 0:
                begun[1] = os.getpid()
                begun[0] = call
            else:
                await_sleep(begun, call)
            comm.allreduce(x)


if __name__ == "__main__":
    rank = os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["PMI_RANK"]
    if rank == "1" and COUNTED not in os.environ:
        tool = ["valgrind", "-q", "--tool=callgrind", "--compress-strings=no", f"--dump-before={ENTRY}"]
        tool.append("--instr-atstart=no")
        command = [*tool, f"--callgrind-out-file={sys.argv[1]}", sys.executable, *sys.argv]
        # Names hashed alike in every run: collisions in Python's dictionaries cost instructions.
        os.execvpe("valgrind", command, os.environ | {COUNTED: "1", "PYTHONHASHSEED": "0"})
    main(Path(sys.argv[1]).parent, int(sys.argv[2]))

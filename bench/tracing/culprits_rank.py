"""A rank of bench/run.py culprits: steps of three collectives, with the fault that a file in common memory names."""

import sys
import time
from contextlib import suppress

import numpy as np

import pycoll
from pycoll import _core

KINDS = ("straggler", "hang", "mismatch", "slow link", "slow codec")
NONE, END = -1, -2
#: In the file: what is to be injected; and what ranks say: when it first took effect, and how many steps there were.
ORDER = np.dtype([(name, "f8") for name in ("kind", "rank", "call", "seconds", "since", "first_step", "step")])
COUNTS = {"allreduce": 1 << 17, "compressed": 1 << 21, "broadcast": 100}
CALLS = ("allreduce f32[131072] sum", "allreduce f32[2097152] sum compressed", "broadcast f32[100] root 0")
COMPUTE = 0.01  # seconds before each call


def inject(order: np.ndarray, kind: str) -> None:
    if not order["since"]:
        order["first_step"], order["since"] = order["step"], time.time()
    if kind == "straggler":
        time.sleep(float(order["seconds"]))
    while kind == "hang" and order["kind"] >= 0:
        time.sleep(0.005)


def main() -> None:
    order = np.memmap(sys.argv[1], ORDER, "r+", shape=())
    comm, simd = pycoll.init(timeout=30), _core.simd()
    dense, gradients, small = (np.ones(count, np.float32) for count in COUNTS.values())
    mean = np.empty_like(gradients)
    while small[0] != END:
        for call in range(len(CALLS)):
            time.sleep(COMPUTE)
            kind, rank, where = map(int, order.item()[:3])
            fault = KINDS[kind] if kind >= 0 and (rank, where) == (comm.rank, call) else ""
            shorter = int(fault == "mismatch" and not order["since"])
            if fault:
                inject(order, fault)
            _core.select_simd("scalar" if fault == "slow codec" else simd)
            with suppress(pycoll.MismatchError):
                if call == 0:
                    dense[:] = 1
                    assert comm.allreduce(dense[shorter:])[-1] == comm.size
                elif call == 1:
                    comm.allreduce(gradients[shorter:], out=mean[shorter:], codec=pycoll.Int4(rounding="stochastic"))
                else:
                    small[0] = kind
                    comm.broadcast(small[shorter:])
        pycoll.trace.step()
        if comm.rank == 0:
            order["step"] += 1


if __name__ == "__main__":
    main()

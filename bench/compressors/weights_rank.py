"""One rank of bench/run.py weights. Rank 0 sends, and prints a line of JSON for each case.

weights_rank.py FILE TURNS
"""

import copy
import json
import sys
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from harness.gloo import init_gloo
from harness.hosts import bytes_sent
from harness.machine import peak_resident_kib

import pycoll

State = dict[str, torch.Tensor]


def measure(comm: pycoll.Communicator, call: Callable[[], object]) -> tuple[float, int]:
    comm.barrier()
    sent, begin = bytes_sent(), time.perf_counter()
    call()
    seconds = comm.allreduce(np.array([time.perf_counter() - begin]), "max")[0]
    return seconds, bytes_sent() - sent


def flattened(state: State) -> torch.Tensor:
    return torch.cat([tensor.ravel() for tensor in dict.fromkeys(state.values())])


def bits(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.view(torch.int16)


def main(path: str, turns: int) -> None:
    init_gloo()
    comm, cases = pycoll.init(), torch.load(path, mmap=True)
    last = list(cases.values())[-1][1]
    cases["new receiver"] = last, last
    weights, flat = copy.deepcopy(last), flattened(last)
    changed = {
        case: np.count_nonzero(bits(flattened(before)) != bits(flattened(after))) / len(flat)
        for case, (before, after) in cases.items()
    }
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    start = peak_resident_kib()

    def broadcast(version: State, case: str) -> tuple[float, int, int]:
        for name, tensor in weights.items():
            if comm.rank == 0:
                tensor.copy_(version[name])
            elif case == "new receiver":
                tensor.zero_()
        figures = measure(comm, lambda: pycoll.broadcast_weights(weights, comm=comm))
        return *figures, sum(not torch.equal(bits(weights[name]), bits(version[name])) for name in weights)

    for case, (before, after) in cases.items():
        samples: dict[str, list[tuple[float, int]]] = {"pycoll": [], "gloo": []}
        wrong = 0
        for _ in range(turns):
            wrong += broadcast(before, "")[2]
            seconds, sent, differing = broadcast(after, case)
            wrong += differing
            samples["pycoll"].append((seconds, sent))
            samples["gloo"].append(measure(comm, lambda: dist.broadcast(flat, 0)))
        row = {"case": case, "changed": changed[case], "wrong": sum(comm.allgather_object(wrong))}
        row["memory"] = comm.allgather_object(1024 * (peak_resident_kib() - start) / flat.nbytes)
        for who, pairs in samples.items():
            row[who] = dict(zip(("seconds", "bytes"), np.median(pairs, axis=0), strict=True))
        if comm.rank == 0:
            print(json.dumps(row), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))

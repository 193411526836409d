"""Starts a contestant's ranks, one a host, and puts what they measured together."""

from __future__ import annotations

import dataclasses
import json
import tempfile
from pathlib import Path
from typing import Any

from harness import machine
from harness.hosts import Hosts, as_ranks, failure_of, mpirun, run_on_each
from harness.launch import python_command

from .contestants import Contestant
from .task import Task, write


class RunFailed(Exception):
    """A contestant's ranks ended with an error, or not in time."""


def start(hosts: Hosts, contestant: Contestant, seed: int, task: Task, beyond: int, timeout: float) -> dict[str, Any]:
    """One training run. Raises RunFailed."""
    with tempfile.TemporaryDirectory() as folder:
        write(seed, Path(folder, "data.npz"))
        arguments = contestant.name, seed, folder, json.dumps(dataclasses.asdict(task)), beyond
        worker = ["env", "OMP_NUM_THREADS=1", *python_command("-m", "accuracy.rank", *arguments)]
        if contestant.library == "gloo":
            ends = run_on_each(hosts, as_ranks(hosts, [worker] * hosts.count), timeout, {"GLOO_SOCKET_IFNAME": "eth0"})
        else:
            ends = [mpirun(hosts, worker, timeout)]
        if ends[0].returncode != 0:  # Rank 0 succeeds only after all ranks have written their results.
            raise RunFailed(failure_of(ends))
        ranks = [json.loads(Path(folder, f"rank{i}.json").read_text()) for i in range(hosts.count)]
    return {"contestant": contestant.name, "seed": seed, "rate": hosts.rate, "hosts": hosts.count} | _joined(ranks)


def _joined(ranks: list[dict[str, Any]]) -> dict[str, Any]:
    """Time is the slowest rank's between evaluations, bytes are the mean over ranks."""
    seconds = [max(parts) for parts in zip(*(rank["seconds"] for rank in ranks), strict=True)]
    nbytes = [sum(parts) / len(ranks) for parts in zip(*(rank["bytes"] for rank in ranks), strict=True)]
    return {
        "time": machine.now(),
        "parameters": ranks[0]["parameters"],
        "ranks_agree": len({rank["weights"] for rank in ranks}) == 1,
        "compute_seconds": round(max(rank["compute"] for rank in ranks), 6),
        "seconds": [round(value, 6) for value in seconds],
        "bytes": [round(value) for value in nbytes],
        "accuracies": ranks[0]["accuracies"],
    }

"""pycoll's side of bench/federated_rounds.py, started as flower.py is."""

from __future__ import annotations

import json
import os
import resource
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np

from pycoll import federated
from pycoll.federated.deployed import client as _client  # noqa: F401 (It is imported once, before the forks.)


class Idle:
    """Client c moves all parameters by c + 1."""

    def __init__(self, count: int) -> None:
        self.count = count

    def __len__(self) -> int:
        return 1

    def parameters(self) -> np.ndarray:
        return np.zeros(self.count, np.float32)

    def samples(self, client: int) -> int:
        return 1

    def train(self, client: int, parameters: np.ndarray, round: int) -> np.ndarray:
        parameters += client + 1
        return parameters


def federation_of(job: dict[str, Any], deployment: federated.Server | federated.Party) -> federated.Federation:
    return federated.Federation(Idle(job["count"]), federated.Method(**job["method"]), deployment=deployment)


def serve(job: dict[str, Any]) -> None:
    folder, parties = Path(job["tls"]), [str(client) for client in range(job["clients"])]
    state, port = folder / "state" if job.get("saves") else None, int(job["address"].rpartition(":")[2])
    federation = federation_of(job, federated.Server(port, parties, folder / "server", state, least=len(parties)))
    seconds, scores, ended = [], [], 0.0

    def note(report: federated.Report) -> None:
        nonlocal ended
        seconds.append(time.monotonic() - ended if ended else report.seconds)
        scores.append([float(federation.parameters.min()), float(federation.parameters.max())])
        ended = time.monotonic()

    federation.run(job["rounds"], note)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(json.dumps({"seconds": seconds, "scores": scores, "peak MiB": peak}))


def main() -> None:
    job = json.loads(sys.argv[2])
    if sys.argv[1] == "server":
        return serve(job)
    for client in job["own"]:
        if os.fork() == 0:
            federation_of(job, federated.Party(job["address"], Path(job["tls"], str(client)))).run(job["rounds"])
            return None
    sys.exit(any(os.wait()[1] for _ in job["own"]))


if __name__ == "__main__":
    main()

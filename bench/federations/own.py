"""pycoll's side of bench/run.py federated_rounds, started as flower.py is."""

import json
import os
import sys
import time
from pathlib import Path

import numpy as np

from pycoll import federated
from pycoll.federated.deployed import client as _client  # noqa: F401 (It is imported once, before the forks.)

from .tasks import Idle, Job, Training, task_of, write_result


class IdleClients:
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


def federation_of(
    job: Job, task: Idle | Training, owner: str, deployment: federated.Server | federated.Party
) -> federated.Federation:
    if isinstance(task, Training):
        from torch.nn.functional import cross_entropy

        from .fashion import BATCH, LR

        clients = federated.TorchClients(task.model, cross_entropy, [task.shard(owner)], lr=LR, batch=BATCH)
    else:
        clients = IdleClients(job["count"])
    return federated.Federation(clients, federated.Method(**job.get("method", {})), deployment=deployment)


def score(task: Idle | Training, parameters: np.ndarray) -> float | list[float]:
    like = task.initial()
    parts = np.split(parameters, np.cumsum([array.size for array in like[:-1]]))
    return task.score([part.reshape(array.shape) for part, array in zip(parts, like, strict=True)])


def serve(job: Job, task: Idle | Training) -> None:
    folder, parties = Path(job["folder"]), [str(client) for client in range(job["clients"])]
    state, port = folder / "state" if job.get("saves") else None, int(job["address"].rpartition(":")[2])
    server = federated.Server(port, parties, folder / "server", state, least=len(parties))
    federation = federation_of(job, task, "server", server)
    seconds, scores, ended = [], [], 0.0

    def note(report: federated.Report) -> None:
        nonlocal ended
        seconds.append(time.monotonic() - ended if ended else report.seconds)
        scores.append(score(task, federation.parameters))
        ended = time.monotonic()
        if (
            len(seconds) == job["rounds"]
        ):  # Flower does not send the final model to its clients, so that is not awaited.
            write_result(job, seconds=seconds, scores=scores)

    federation.run(job["rounds"], note)


def main() -> None:
    job = json.loads(sys.argv[2])
    task = task_of(job)
    if sys.argv[1] == "server":
        return serve(job, task)
    for client in job["own"]:
        if os.fork() == 0:
            folder = Path(job["folder"], str(client))
            party = federated.Party(job["address"], folder, folder / "state" if job.get("saves") else None)
            federation_of(job, task, str(client), party).run(job["rounds"])
            return None
    sys.exit(any(os.wait()[1] for _ in job["own"]))


if __name__ == "__main__":
    main()

"""Flower's side of the benchmarks, run by the Python of its own environment: a server, or clients as forks.

    python -m federations.flower server|clients JOB

JOB is JSON. It uses Flower's FedAvg over its bidirectional gRPC, where clients stay in their processes and poll
nothing. The server prints its result as JSON.
"""

from __future__ import annotations

import json
import os
import resource
import sys
import time
from pathlib import Path
from typing import Any

os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")

import flwr
import numpy as np

TENSORS = 50  # that the model without training is in


class Idle:
    """Client c moves all parameters by c + 1."""

    def __init__(self, job: dict[str, Any]) -> None:
        self.initial = lambda: np.array_split(np.zeros(job["count"], np.float32), TENSORS)

    def fit(self, client: int, arrays: list[np.ndarray], round: int) -> tuple[list[np.ndarray], int]:
        for array in arrays:
            array += client + 1
        return arrays, 1

    def score(self, arrays: list[np.ndarray]) -> list[float]:
        return [float(min(array.min() for array in arrays)), float(max(array.max() for array in arrays))]


class Fashion:
    def __init__(self, job: dict[str, Any]) -> None:
        import torch
        import torch._dynamo  # The first optimizer would import it, in each fork.

        from . import fashion

        torch.set_num_threads(1)
        self.task, self.seed, self.model = fashion, job["seed"], fashion.network(job["seed"])
        self.parts, self.validates = np.load(job["parts"]), job["validates"]
        self.rows = [self.parts[f"arr_{client}"] for client in range(job["clients"])]
        fashion.images("train")

    def initial(self) -> list[np.ndarray]:
        return [parameter.detach().numpy() for parameter in self.model.parameters()]

    def assign(self, arrays: list[np.ndarray]) -> None:
        for own, array in zip(self.initial(), arrays, strict=True):
            own[...] = array

    def fit(self, client: int, arrays: list[np.ndarray], round: int) -> tuple[list[np.ndarray], int]:
        self.assign(arrays)
        self.task.train_epoch(self.model, self.rows[client], np.random.default_rng([self.seed, round, client]))
        return self.initial(), len(self.rows[client])

    def score(self, arrays: list[np.ndarray]) -> float:
        self.assign(arrays)
        return self.task.accuracy(self.model, self.validates)


def serve(job: dict[str, Any], task: Idle | Fashion) -> None:
    begins, seconds, scores = [], [], []

    def configure(round: int) -> dict[str, int]:
        begins.append(time.monotonic())
        return {"round": round - 1}

    def evaluate(round: int, arrays: list[np.ndarray], _: object) -> None:
        if round:
            seconds.append(time.monotonic() - begins[-1])
            scores.append(task.score(arrays))

    strategy = flwr.server.strategy.FedAvg(
        fraction_evaluate=0,
        min_fit_clients=job["clients"],
        min_available_clients=job["clients"],
        min_evaluate_clients=0,
        accept_failures=False,
        evaluate_fn=evaluate,
        on_fit_config_fn=configure,
        initial_parameters=flwr.common.ndarrays_to_parameters(task.initial()),
    )
    flwr.server.start_server(
        server_address=job["address"],
        config=flwr.server.ServerConfig(job["rounds"]),
        strategy=strategy,
        certificates=tuple(Path(job["tls"], name).read_bytes() for name in ("ca.pem", "cert.pem", "key.pem")),
    )
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(json.dumps({"seconds": seconds, "scores": scores, "peak MiB": peak, "version": flwr.__version__}))


def take_part(job: dict[str, Any], task: Idle | Fashion, client: int) -> None:
    class Client(flwr.client.NumPyClient):
        def fit(self, parameters: list[np.ndarray], config: dict[str, Any]) -> tuple[Any, int, dict[str, Any]]:
            return *task.fit(client, parameters, config["round"]), {}

    authority = Path(job["tls"], "ca.pem").read_bytes()
    flwr.client.start_client(
        server_address=job["address"], client=Client().to_client(), root_certificates=authority, insecure=False
    )


def main() -> None:
    job = json.loads(sys.argv[2])
    task = Fashion(job) if "parts" in job else Idle(job)
    if sys.argv[1] == "server":
        return serve(job, task)
    for client in job["own"]:
        if os.fork() == 0:
            return take_part(job, task, client)
    sys.exit(any(os.wait()[1] for _ in job["own"]))


if __name__ == "__main__":
    main()

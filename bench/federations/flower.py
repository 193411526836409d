"""Flower's deprecated start_server, run by the Python of its own environment: a server, or clients as forks.

    python -m federations.flower server|clients JOB

JOB is JSON. It uses Flower's FedAvg over its bidirectional gRPC, where clients stay in their processes and poll
nothing.
"""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")

import flwr
import numpy as np

from .tasks import Task, task_of, write_result


def serve(job: dict[str, Any], task: Task) -> None:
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
        certificates=tuple(Path(job["folder"], name).read_bytes() for name in ("ca.pem", "cert.pem", "key.pem")),
    )
    write_result(job, seconds=seconds, scores=scores, version=flwr.__version__)


def take_part(job: dict[str, Any], task: Task, client: int) -> None:
    class Client(flwr.client.NumPyClient):
        def fit(self, parameters: list[np.ndarray], config: dict[str, Any]) -> tuple[Any, int, dict[str, Any]]:
            return *task.fit(client, parameters, config["round"]), {}

    authority = Path(job["folder"], "ca.pem").read_bytes()
    flwr.client.start_client(
        server_address=job["address"], client=Client().to_client(), root_certificates=authority, insecure=False
    )


def main() -> None:
    job = json.loads(sys.argv[2])
    task = task_of(job)
    if sys.argv[1] == "server":
        return serve(job, task)
    for client in job["own"]:
        if os.fork() == 0:
            return take_part(job, task, client)
    sys.exit(any(os.wait()[1] for _ in job["own"]))


if __name__ == "__main__":
    main()

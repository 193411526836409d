"""The ServerApp and ClientApp that Flower's SuperLink and SuperNodes run: its FedAvg, through its Message API."""

import json
import os
import time
from pathlib import Path

import flwr
import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from .tasks import task_of, write_result

EVENTS = "process started", "training began", "training ended"
PHASES = "poll", "process start and download", "training", "upload, poll and aggregate"

server, client = ServerApp(), ClientApp()


def now() -> float:
    """All emulated hosts share this clock, and /proc gives a process's start time by it."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def process_start() -> float:
    return int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19]) / os.sysconf("SC_CLK_TCK")


@server.main()
def serve(grid: Grid, context: Context) -> None:
    job = json.loads(context.run_config["job"])
    task, begins, ends, scores = task_of(job), [], [], []

    def evaluate(round: int, arrays: ArrayRecord) -> None:
        if round:
            ends.append(now())
            scores.append(task.score(arrays.to_numpy_ndarrays()))
        begins.append(now())

    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=job["clients"], min_available_nodes=job["clients"])
    result = strategy.start(grid, ArrayRecord(task.initial()), job["rounds"], evaluate_fn=evaluate)
    # FedAvg has averaged the clients' timestamps, as it does any metric.
    events = [[means[event] for event in EVENTS] for means in result.train_metrics_clientapp.values()]
    spans = np.diff(np.column_stack([begins[:-1], events, ends]))
    phases = dict(zip(PHASES, spans[1:].mean(axis=0).tolist(), strict=True))
    write_result(job, seconds=spans.sum(axis=1).tolist(), scores=scores, phases=phases, version=flwr.__version__)


@client.train()
def train(message: Message, context: Context) -> Message:
    task, arrays = task_of(json.loads(context.run_config["job"])), message.content["arrays"].to_numpy_ndarrays()
    began = now()
    arrays, samples = task.fit(context.node_config["client"], arrays, message.content["config"]["server-round"] - 1)
    metrics = dict(zip(EVENTS, (process_start(), began, now()), strict=True)) | {"num-examples": samples}
    return Message(RecordDict({"arrays": ArrayRecord(arrays), "metrics": MetricRecord(metrics)}), reply_to=message)

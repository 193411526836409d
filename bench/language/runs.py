"""One training run on hosts of its own, a rank each."""

from __future__ import annotations

import dataclasses
import json
import zlib
from dataclasses import dataclass
from typing import Any

import torch
from gpt.methods import Method, learner_of
from gpt.text import Text
from gpt.training import Task, train
from harness import machine
from harness.hosts import Forks, Hosts, bytes_sent, failure_of

import pycoll

from . import peers

# A host's rate, and the delay of one way.
LINKS = {"unlimited": ("none", ""), "slow": ("10mbit", "25ms"), "sites": ("100mbit", "25ms")}

Result = dict[str, Any]


@dataclass(frozen=True)
class Run:
    """method: as gpt.methods has them, or one of peers.NAMES. stop: ends after that many steps of the schedule."""

    method: str
    lr: float
    ranks: int = 4
    seed: int = 0
    link: str = "unlimited"
    stop: int = 0

    @classmethod
    def of(cls, result: Result) -> Run:
        return cls(**{field.name: result[field.name] for field in dataclasses.fields(cls)})


class RunFailed(Exception):
    """The ranks ended with an error, not in time, or with different models."""


def measure(run: Run, text: Text, task: Task, deadline: float) -> Result:
    """The fields of the run and of its Curve. Raises RunFailed."""
    torch.optim.SGD([torch.zeros(1)])  # The first optimizer imports for seconds, which the forks are spared.
    with (
        Hosts(run.ranks, *LINKS[run.link]) as hosts,
        Forks(hosts, range(run.ranks), lambda _: _rank(run, text, task)) as forks,
    ):
        ends = forks.wait(deadline)
    if failure := failure_of(ends):
        raise RunFailed(failure)
    said = [json.loads(end.stdout.splitlines()[-1]) for end in ends]
    if len({each["weights"] for each in said}) > 1:
        raise RunFailed("its ranks ended with different weights")
    return {**dataclasses.asdict(run), "commit": machine.summary()["commit"], **said[0]["curve"]}


def _rank(run: Run, text: Text, task: Task) -> None:
    torch.set_num_threads(1)  # Ranks share the cores.
    comm, method, model = pycoll.init(), Method.parse(run.method), task.model(run.seed)
    if method.name in peers.NAMES:
        learner = peers.peer_of(method, model, run.lr, task)
    else:
        learner = learner_of(comm, method, model, run.lr)
    curve = train(comm, learner, text, task, run.seed, run.stop, bytes_sent)
    with learner.common_model():
        whole = [getattr(parameter, "full_tensor", parameter.detach)() for parameter in model.parameters()]
        weights = zlib.crc32(b"".join(tensor.detach().float().numpy().tobytes() for tensor in whole))
    print(json.dumps({"curve": dataclasses.asdict(curve), "weights": weights}))
    comm.barrier()
    learner.close()
    comm.close()

"""One training run on hosts of its own, a rank each."""

import dataclasses
from dataclasses import dataclass
from typing import Any

from gpt.methods import Method, learner_of
from gpt.text import Text
from gpt.training import Task, train
from harness import machine, training
from harness.hosts import bytes_sent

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


def measure(run: Run, text: Text, task: Task, deadline: float) -> Result:
    """The fields of the run and of its Curve. Raises RunFailed."""
    ranks = training.run(range(run.ranks), lambda _: _rank(run, text, task), deadline, *LINKS[run.link])
    return {**dataclasses.asdict(run), "commit": machine.summary()["commit"], **training.agreed(ranks)}


def _rank(run: Run, text: Text, task: Task) -> Result:
    comm, method, model = pycoll.init(), Method.parse(run.method), task.model(run.seed)
    if method.name in peers.NAMES:
        learner = peers.peer_of(method, model, run.lr, task)
    else:
        learner = learner_of(comm, method, model, run.lr)
    curve = train(comm, learner, text, task, run.seed, run.stop, bytes_sent)
    with learner.common_model():
        whole = [getattr(parameter, "full_tensor", parameter.detach)() for parameter in model.parameters()]
        weights = training.checksum(whole)
    comm.barrier()
    learner.close()
    comm.close()
    return dataclasses.asdict(curve) | {"weights": weights}

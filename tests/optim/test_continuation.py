"""Training with DistributedOptimizer(on_failure="continue"): from a death on, as in a fresh run of the survivors."""

import importlib
import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest
from support.continued_training import FIRST, STEPS, Training
from support.launch import run_group
from support.survivors import die_within

import pycoll

torch = pytest.importorskip("torch")
importlib.import_module("torch._dynamo")  # a process's first optimizer does, for seconds: once for all children

CODECS: dict[str, Any] = {
    "dense": None,
    "int8": pycoll.Int8(),
    "topk": pycoll.TopK(0.05),
    "momentum": pycoll.Compression(pycoll.TopK(0.1), momentum=0.9),
    "clipped": pycoll.Compression(pycoll.Int8(), clip_norm=0.01, clip="before"),
    "accumulated": None,  # into the buckets themselves
}


@pytest.mark.sweep
@pytest.mark.parametrize("codec", CODECS)
def test_survivors_train_on(codec: str, tmp_path: Path) -> None:
    def train(comm: pycoll.Communicator) -> None:
        me, changes = comm.rank, []
        training = Training(comm, me, CODECS[codec], on_failure="continue", on_members=changes.append)
        training.set_to_none = codec != "accumulated"
        for step in range(STEPS):
            if (me, step) == (1, FIRST):
                die_within(0.004, FIRST)
            if (me, step) == (0, 2 * FIRST):
                os.kill(os.getpid(), signal.SIGKILL)
            training.save(tmp_path / f"{me}.{step}")
            before = len(changes)
            training.step(step)
            if len(changes) > before:
                print(json.dumps([step, changes[-1]]))
        print(json.dumps([training.hash()]))

    one, other = run_group(4, train, 60, killed={0, 1})
    assert one == other
    *changes, (result,) = [json.loads(line) for line in one.splitlines()]
    assert [members for _, members in changes] == [[0, 2, 3], [2, 3]]
    begin, members = changes[-1]

    def fresh(comm: pycoll.Communicator) -> None:
        me = members[comm.rank]
        training = Training(comm, me, CODECS[codec])
        training.load(tmp_path / f"{me}.{begin}", comm)
        for step in range(begin, STEPS):
            training.step(step)
        print(training.hash())

    assert run_group(2, fresh, 60) == [f"{result}\n"] * 2


def test_without_failures_all_is_as_ever() -> None:
    def train(comm: pycoll.Communicator) -> None:
        hashes = []
        for options in ({}, {"on_failure": "continue"}):
            training = Training(comm, comm.rank, None, **options)
            for step in range(5):
                training.step(step)
            hashes.append(training.hash())
        assert hashes[0] == hashes[1]

    run_group(2, train, 60)


def test_on_failure_is_checked() -> None:
    def body(comm: pycoll.Communicator) -> None:
        with pytest.raises(pycoll.InvalidArgument, match=r"on_failure.*'ignore'.*raise or continue"):
            Training(comm, 0, None, on_failure="ignore")

    run_group(1, body, 30)

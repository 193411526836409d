"""A parameter server whose ranks are lost, and which goes on: no push that has returned is gone."""

import contextlib
import importlib
import json
import os
import signal
import time
from typing import Any

import pytest
from support.counting_server import PUSHES, SIZE, counting
from support.launch import run_group
from support.stops import resume, stop
from support.survivors import die_within
from support.waiting import NEVER, Flags, is_stopped, until

import pycoll

torch = pytest.importorskip("torch")
importlib.import_module("torch._dynamo")  # a process's first optimizer does, for seconds: once for all children

MODES: dict[str, dict[str, Any]] = {
    "sync": {"mode": "sync"},
    "async": {"mode": "async"},
    "pull codec": {"mode": "async", "pull_codec": pycoll.Int8()},
    "servers of their own": {"mode": "async", "servers": [0, 1], "workers": [2, 3]},
}


@pytest.mark.parametrize("how", MODES)
@pytest.mark.parametrize("lost", [0, 1])
@pytest.mark.slow
def test_no_push_is_lost(how: str, lost: int) -> None:
    """A server is killed at a random moment, while workers push; each count is what survivors have pushed, and what the
    lost one had."""
    options = MODES[how]
    workers = options.get("workers", [0, 1, 2, 3])
    least = PUSHES if how == "sync" else PUSHES * (len(workers) - (lost in workers))

    def body(comm: pycoll.Communicator) -> None:
        me = comm.rank
        with counting(comm, **options) as ps:
            if not ps.is_worker:
                if me == lost:
                    die_within(0.1, lost)
                ps.serve()
                return
            for push in range(PUSHES):
                if (me, push) == (lost, PUSHES // 3):
                    die_within(0.01, lost)
                ps.push_pull({name: -torch.ones(SIZE) for name, _ in ps.named_parameters})
            time.sleep(NEVER if me == lost else 0)
            counts, end = [0.0], time.monotonic() + 40
            while counts[0] < least and time.monotonic() < end:  # others may push still
                ps.pull()
                counts = sorted({count for _, p in ps.named_parameters for count in p.tolist()})
        print(json.dumps(counts))

    left = [json.loads(output) for output in run_group(4, body, 60, NEVER, killed={lost}) if output]
    assert len(left) == len(workers) - (lost in workers), left
    others = PUSHES if how != "sync" and lost in workers else 0  # of which each shard may have seen another number
    assert all(least <= count <= least + others for counts in left for count in counts), left


def test_both_holders_are_lost() -> None:
    begun = Flags()

    def body(comm: pycoll.Communicator) -> None:
        ps = counting(comm, servers=[0, 1], workers=[2, 3])
        begun.set(comm.rank)
        begun.wait(0, 1, 2, 3)
        if comm.rank < 2:
            os.kill(os.getpid(), signal.SIGKILL)
        with pytest.raises(pycoll.Error, match="ranks 0 and 1 are lost, and with them a shard"):
            while True:
                ps.push_pull({"a": torch.ones(SIZE)})

    run_group(4, body, 60, killed={0, 1})


def test_a_rank_that_is_left_out_between_pushes_raises() -> None:
    pushed = Flags()

    def push(comm: pycoll.Communicator) -> None:
        me, pid = comm.rank, comm.broadcast_object(os.getpid())
        with counting(comm, mode="async") as ps:
            gradients = {name: -torch.ones(SIZE) for name, _ in ps.named_parameters}
            ps.push_pull(gradients)
            if me == 0:
                stop()
                until(lambda: ps._worker._client._error)  # Its idle threads find out by themselves.
            else:
                until(lambda: is_stopped(pid))
            ps.push_pull(gradients)  # For the others, this ends once they have gone on without its shard.
            pushed.set(me)
            if me == 1:
                pushed.wait(2)
                resume(pid)
            pushed.wait(0)

    def body(comm: pycoll.Communicator) -> None:
        with pytest.raises(pycoll.PartitionLost) if comm.rank == 0 else contextlib.nullcontext():
            push(comm)
        pushed.set(comm.rank)

    run_group(3, body, 30, heartbeat=0.25)

"""Work that times out while all ranks are alive is repeated, and after three attempts every rank raises Timeout."""

import itertools
import threading
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from support.growing_training import torch
from support.launch import run_group

import pycoll
from pycoll import gossip, mapreduce
from pycoll.mapreduce.output import Output
from pycoll.mapreduce.phases import Phases
from pycoll.optim.buckets.dense import DenseBucket
from pycoll.optim.sharding.bucket import ShardedBucket
from pycoll.runtime.membership import join, recovery

LIMIT = "interrupted 3 times in one operation although all 2 ranks are alive"
FAR_MORE = 20  # Without a limit the work then succeeds, so that the test fails and does not hang.


def time_out(owner: Any, name: str, times: int, error: type[Exception] = pycoll.Timeout) -> None:
    """Makes the method's next calls raise."""
    method, calls = getattr(owner, name), itertools.count()

    def call(*given: Any, **named: Any) -> Any:
        if next(calls) < times:
            raise error(f"{name}: too late")
        return method(*given, **named)

    setattr(owner, name, call)


def step_with(comm: pycoll.Communicator, kind: Any, interrupt: Callable[[], None]) -> tuple[list[float], int]:
    """The parameters after a step whose mean gradient is 0.5, and how often on_members was called."""
    weight, changes = torch.nn.Parameter(torch.zeros(4)), []
    optimizer = kind(torch.optim.SGD([weight], 1.0), comm=comm, on_failure="continue", on_members=changes.append)
    interrupt()
    (comm.rank * weight.sum()).backward()
    optimizer.step()
    return weight.tolist(), len(changes)


#: The optimizer, and the methods that time out: the first one in the work, and the second one in regrouping.
STEPS = {
    "gossip": (gossip.GossipOptimizer, [(gossip.Gossip, "mix")]),
    "gossip regroups": (gossip.GossipOptimizer, [(gossip.Gossip, "mix"), (gossip.Gossip, "__init__")]),
    "buckets": (pycoll.DistributedOptimizer, [(DenseBucket, "wait")]),
    "buckets move": (pycoll.DistributedOptimizer, [(DenseBucket, "wait"), (DenseBucket, "move")]),
    "sharded means": (pycoll.ShardedOptimizer, [(ShardedBucket, "copy_means")]),
    "sharded parameters": (pycoll.ShardedOptimizer, [(ShardedBucket, "gather")]),
}


@pytest.mark.parametrize("where", STEPS)
def test_a_step_gives_up(where: str) -> None:
    kind, methods = STEPS[where]

    def body(comm: pycoll.Communicator) -> None:
        with pytest.raises(pycoll.Timeout, match=LIMIT):
            step_with(comm, kind, lambda: [time_out(*method, FAR_MORE) for method in methods])

    run_group(2, body, 60)


@pytest.mark.parametrize("where", STEPS)
def test_the_third_attempt_at_a_step_counts(where: str) -> None:
    kind, methods = STEPS[where]

    def body(comm: pycoll.Communicator) -> None:
        ended = step_with(comm, kind, lambda: [time_out(*method, 2 // len(methods)) for method in methods])
        assert ended == ([-0.5] * 4, 2)

    run_group(2, body, 60)


def test_resharding_gives_up_inside_the_step() -> None:
    def interrupt() -> None:
        time_out(ShardedBucket, "gather", 1)
        time_out(pycoll.ShardedOptimizer, "_divide", FAR_MORE)

    def body(comm: pycoll.Communicator) -> None:
        with pytest.raises(pycoll.Timeout, match=LIMIT):
            step_with(comm, pycoll.ShardedOptimizer, interrupt)

    run_group(2, body, 60)


def test_each_step_of_gossip_has_its_own_attempts() -> None:
    def body(comm: pycoll.Communicator) -> None:
        weight = torch.nn.Parameter(torch.zeros(4))
        optimizer = gossip.GossipOptimizer(torch.optim.SGD([weight], 1.0), comm=comm, on_failure="continue")
        for _ in range(3):
            time_out(gossip.Gossip, "mix", 2)
            optimizer.step()

    run_group(2, body, 60)


@pytest.mark.parametrize("times", [2, FAR_MORE])
@pytest.mark.parametrize("where", ["continue", "grow"])
def test_a_change_of_members_has_three_attempts(where: str, times: int) -> None:
    def body(comm: pycoll.Communicator) -> None:
        with nullcontext() if times == 2 else pytest.raises(pycoll.Timeout, match=f"{where}: .*{LIMIT}"):
            if where == "grow":
                time_out(join, "admit", times, pycoll.PeerFailed)
                comm = comm.grow()
            else:
                time_out(recovery, "confirm", times)
                (loop := recovery.Recovery(comm)).shrink()
                comm = loop.comm
            assert comm.allgather_object(comm.rank) == [0, 1]

    run_group(2, body, 60)


@pytest.mark.parametrize("where", ["regrouping", "watchdog"])
def test_mapreduce_gives_up(tmp_path: Path, where: str) -> None:
    (tmp_path / "words.txt").write_text("a b a")

    def body(comm: pycoll.Communicator) -> None:
        if where == "regrouping":
            time_out(Phases, "shuffle", 1)
            time_out(Output, "move", FAR_MORE)
        else:  # Its meetings are the allreduces of its thread that come from no confirmation.
            allreduce = pycoll.Communicator.allreduce

            def late(self: pycoll.Communicator, x: Any, *given: Any, **named: Any) -> Any:
                if "watchdog" in threading.current_thread().name and x.size == 3:
                    raise pycoll.Timeout("allreduce: too late")
                return allreduce(self, x, *given, **named)

            pycoll.Communicator.allreduce = late
        source, output = mapreduce.text(f"{tmp_path}/*.txt"), str(tmp_path / "counts")
        with pytest.raises(pycoll.Timeout, match=LIMIT):
            mapreduce.run(source, mapreduce.Words(), "sum", output=output, on_failure="continue")

    run_group(2, body, 60)


@pytest.mark.parametrize("line", ["b", "c"], ids=["in a split", "in the last record"])
def test_mapreduce_maps_anew_what_a_watchdog_has_cut_short(tmp_path: Path, line: str) -> None:
    for name in "01":
        (tmp_path / f"{name}.txt").write_text("a\nb\nc\n")

    def body(comm: pycoll.Communicator) -> None:
        allreduce, reached, meetings = pycoll.Communicator.allreduce, threading.Event(), itertools.count()

        def late(self: pycoll.Communicator, x: Any, *given: Any, **named: Any) -> Any:
            if "watchdog" in threading.current_thread().name and x.size == 3 and next(meetings) < 3:
                assert reached.wait(30)
                raise pycoll.Timeout("allreduce: too late")
            return allreduce(self, x, *given, **named)

        def count(record: str) -> list[tuple[str, int]]:
            if record == line and not reached.is_set():
                reached.set()
                next(thread for thread in threading.enumerate() if "watchdog" in thread.name).join(30)
            return [(record, 1)]

        pycoll.Communicator.allreduce = late
        mine = dict(mapreduce.run(mapreduce.text(f"{tmp_path}/*.txt"), count, "sum", on_failure="continue"))
        assert reached.is_set()
        assert sorted(pair for its in comm.allgather_object(mine) for pair in its.items()) == [(w, 2) for w in "abc"]

    run_group(2, body, 60)

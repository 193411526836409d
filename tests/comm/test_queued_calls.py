"""Between hosts, queued collectives overlap, and only their speed shows it. cpp/test_overlap.cc draws programs too."""

import json
import os
import pickle
import signal
from collections import defaultdict

import numpy as np
import pytest
from support.launch import run_group
from support.starts import Start, over_ranks
from support.waiting import Flags, until

import pycoll
from pycoll.comm.internal import call
from pycoll.runtime.monitor.stalls import waits_of

SLOW_LINK = {"PYCOLL_LINK": "16Mbit/s,32ms"}  # MPI in one machine's memory has no round trips to hide.


@over_ranks(
    Start("tcp", 3, "queued_calls"),
    Start("mpi", 3, "queued_calls", **SLOW_LINK),
    Start("mpi", 4, "queued_calls", RANKS_PER_NODE="2", **SLOW_LINK).extended(),
    Start("tcp", 2, "queued_calls").slow(),
    Start("tcp", 8, "queued_calls").slow(),
)
def test_programs(start, case):
    start.check(case)


def under_way(comm):
    return sum(event["outcome"] == "under way" for event in comm.events())


@pytest.mark.parametrize("codec", [None, "bf16"])
def test_a_killed_rank_fails_the_calls_that_it_has_not_made(codec):
    served = Flags()

    def body(comm):
        arrays = np.ones((5 if comm.rank == 1 else 30, 5000), np.float32)
        works = [comm.allreduce(x, codec=codec, wait=False) for x in arrays]
        for work in works[:5]:
            work.wait()
        assert (arrays[:5] == 3).all()
        served.set(comm.rank)
        if comm.rank == 1:
            served.wait(0, 2)
            os.kill(os.getpid(), signal.SIGKILL)
        for work in works[5:]:
            with pytest.raises(pycoll.PeerFailed, match=r"operation 6\b") as raised:
                work.wait()
            assert raised.value.rank == 1

    run_group(3, body, transport="tcp", killed=[1])


def test_a_call_whose_latency_is_hidden_sends_the_fewest_bytes():
    def body(comm):
        comm._set_order([0] * comm.size, False, rate=2e6, round_trip=0.032, is_lower_bound=False)
        x = [np.ones(512, np.float32)]
        call(comm, "allreduce", x, x, x, True, is_hidden=True)
        comm.allreduce(x[0])  # It must not take the plan of the call before.
        assert [event["algorithm"] for event in comm.events()[-2:]] == ["pairwise", "direct"]
        assert (x[0] == comm.size**2).all()

    run_group(8, body, transport="tcp")


def test_monitors_show_the_oldest_call_and_a_timeline_has_a_row_for_each(tmp_path):
    seen = Flags()

    def body(comm):
        if comm.rank == 1:
            seen.wait(0)
        works = [comm.allreduce(x, codec="int8", wait=False) for x in np.ones((4, 20_000), np.float32)]
        if comm.rank == 0:
            until(lambda: under_way(comm) == 4)
            waits = waits_of([comm._journal.report()])
            assert [(wait.event["sequence"], wait.awaited) for wait in waits.values()] == [(1, [1])]
            record = pickle.loads(comm.flight_record(tmp_path).read_bytes())
            (status,) = record["pg_status"].values()
            assert (status["last_started_collective"], status["last_completed_collective"]) == (4, 0)
            seen.set(0)
        for work in works:
            work.wait()
        comm.timeline(tmp_path / "timeline.json")

    run_group(2, body, transport="tcp")
    events = [event for event in json.loads((tmp_path / "timeline.json").read_text())["traceEvents"] if "dur" in event]
    assert len({event["tid"] for event in events if (event["pid"], event["name"]) == (0, "allreduce")}) == 4
    open_ends = defaultdict(list)
    for event in sorted(events, key=lambda event: (event["ts"], -event["dur"])):
        ends = open_ends[event["tid"]]
        ends[:] = [end for end in ends if end > event["ts"]] + [event["ts"] + event["dur"]]
        assert ends[-1] == min(ends), event


def test_torchs_asynchronous_calls_overlap_also_around_a_sparse_one(monkeypatch):
    torch = pytest.importorskip("torch")
    pytest.importorskip("pycoll.torch")
    monkeypatch.setenv("PYCOLL_TRANSPORT", "tcp")
    begun = Flags()

    def body(world):
        dense = [torch.full((3000,), float(i)) for i in range(6)]
        sparse = torch.sparse_coo_tensor([[world.rank, 7]], [1.0, 2.0], (9,), check_invariants=True)
        if world.rank == 1:
            begun.wait(0)
        works = [torch.distributed.all_reduce(x, async_op=True) for x in [*dense[:3], sparse, *dense[3:]]]
        if world.rank == 0:
            until(lambda: sum(len(group.under_way) for group in world._journal.report().groups) == 3)
            begun.set(0)
        for work in works:
            work.wait()
        assert all((x == 3 * i).all() for i, x in enumerate(dense))
        assert sparse.to_dense().tolist() == [1, 1, 1, 0, 0, 0, 0, 6, 0]

    run_group(3, body, transport="tcp", backend="pycoll")

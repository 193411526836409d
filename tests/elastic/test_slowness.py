"""A rank, or a link, that becomes slow while training goes on: who is named, with what evidence, and who is not."""

import importlib
import logging
import os
import random
import signal
import sys
import time

import pytest
from support.launch import run_forked, run_group

import pycoll
from pycoll.base.logger import log
from pycoll.elastic.slowness import watch as slowness
from pycoll.elastic.slowness.links import Link
from pycoll.elastic.slowness.odd_links import degraded_links
from pycoll.elastic.slowness.slow_ranks import SlowLinks, SlowRanks, Window

STEPS = 10


def names(*busy: float) -> list[str]:
    return [f"rank {rank}" for rank in range(len(busy))]


def windows(*busy: float, mad: float = 0.002) -> list[Window]:
    """Of synchronous steps: who is not the slowest waits for it; data take 10 ms."""
    return [Window(seconds, mad, max(busy) - seconds + 0.01) for seconds in busy]


def test_a_slow_rank_is_named_once_and_when_it_has_recovered():
    ranks = SlowRanks(names(0, 0, 0, 0), STEPS)
    for _ in range(5):
        assert not ranks.compare(windows(0.1, 0.101, 0.1, 0.102))
    slow = windows(0.1, 0.101, 0.1, 0.2)
    assert not ranks.compare(slow)  # once is chance
    (found,) = ranks.compare(slow)
    assert (found.rank, found.slow) == (3, True)
    assert found.evidence.startswith("rank 3 is slow: busy for 200 ms per step, 2 times the median (100 ms, MAD ")
    assert found.evidence.endswith("it waits for 10 ms, the others for 110 ms")
    assert not any(ranks.compare(slow) for _ in range(20))
    well = windows(0.1, 0.101, 0.1, 0.102)
    assert not ranks.compare(well)
    (found,) = ranks.compare(well)
    assert (found.rank, found.slow) == (3, False) and "has recovered" in found.evidence


@pytest.mark.parametrize(("busy", "slow"), [((0.1, 0.2), [1]), ((0.2, 0.1, 0.1), [0]), ((0.2, 0.1, 0.2, 0.1), [0, 2])])
def test_few_ranks(busy, slow):
    ranks = SlowRanks(names(*busy), STEPS)
    assert [each.rank for _ in range(3) for each in ranks.compare(windows(*busy))] == slow


def test_what_is_no_slowness():
    for busy, mad in (
        ((0.1, 0.11, 0.12, 0.12), 0.002),  # a fifth more
        ((0.1, 0.1, 0.1, 0.15), 0.05),  # steps differ that much anyway
        ((0.1, 0.13, 0.16, 0.19, 0.22), 0.002),  # so do ranks
    ):
        ranks = SlowRanks(names(*busy), STEPS)
        assert not any(ranks.compare(windows(*busy, mad=mad)) for _ in range(5)), busy
    ranks = SlowRanks(names(0, 0), STEPS)  # busy for twice as long, of a step that is all communication
    assert not any(ranks.compare([Window(0.001, 0, 0.1), Window(0.002, 0, 0.099)]) for _ in range(50))


def test_noise_alone_names_nobody():
    draw = random.Random(1)
    ranks, links = SlowRanks(names(*range(32)), STEPS), SlowLinks(STEPS)
    for _ in range(500):
        seen = windows(*(draw.gauss(0.1, 0.004) for _ in range(32)), mad=0.01)
        assert not ranks.compare(seen) and not links.compare(seen)


def test_slow_communication_is_told_by_who_comes_last():
    links = SlowLinks(STEPS)
    usual, late = windows(0.1, 0.3), [Window(0.1, 0, 0.4), Window(0.3, 0, 0.2)]
    assert not any(links.compare(usual) for _ in range(10))  # a slow rank is no slow link
    (found,) = filter(None, (links.compare(late) for _ in range(60)))
    assert found.slow and found.evidence.startswith("communication has become slow: 200 ms per step, the median before")
    (found,) = filter(None, (links.compare(usual) for _ in range(3)))
    assert not found.slow


def test_links_are_compared_with_what_they_were():
    before = [Link(a, b, 1e-4, 100e6, 100e6) for a, b in ((0, 1), (0, 2), (1, 2))]

    def said(*now: Link) -> list[str]:
        return degraded_links(before, now, 0.7, "host {}".format)

    a, b, c = before
    assert said(a, b._replace(back=80e6), c) == []
    carries = "the link from host 2 to host 0 carries 160 Mbit/s, down from 800 Mbit/s at the beginning"
    assert said(a, b._replace(back=20e6), c) == [carries]
    sends = "host 0 sends 160 Mbit/s at most, down from 800 Mbit/s at the beginning"
    assert said(a._replace(there=10e6), b._replace(there=20e6), c) == [sends]
    assert said(a, b, c._replace(latency=1e-2)) == [
        "messages between host 1 and host 2 take 10 ms, up from 0.1 ms at the beginning"
    ]


class Clock:
    """The watch's in a forked rank: time passes when the test says so, and a little with each reading."""

    def __init__(self) -> None:
        self.now, self.blocked = 0.0, 0
        slowness.time, slowness.journal = self, lambda: self

    def sums(self) -> dict[str, int]:
        return {"exposed": self.blocked}

    def perf_counter(self) -> float:
        self.now += 1e-5
        return self.now


def test_over_ranks():
    """Rank 1 takes three times as long until that is said."""

    def body(comm):
        clock = Clock()
        log.addHandler(logging.StreamHandler(sys.stdout))
        seen = []
        watch = pycoll.SlownessWatch(window=5, callback=lambda each: seen.append((each.rank, each.slow)), comm=comm)
        steps = 0
        while (1, False) not in seen:  # which all ranks see after the same step
            steps += 1
            assert steps < 5000, seen
            clock.now += 0.15 if comm.rank == 1 and steps > 20 and (1, True) not in seen else 0.05
            with watch.waiting():
                comm.barrier()
            watch.step()
        watch.close()
        assert seen.count((1, True)) == 1

    ranks = run_forked(3, body)
    assert [rank.code for rank in ranks] == [0, 0, 0], "".join(rank.output for rank in ranks)
    assert ranks[0].output.count("rank 1 on host") == 2 and "rank 1" not in ranks[1].output  # rank 0 logs for all


@pytest.mark.parametrize("kind", ["DistributedOptimizer", "ShardedOptimizer"])
def test_with_an_optimizer(kind):
    torch = pytest.importorskip("torch")
    importlib.import_module("torch._dynamo")  # a process's first optimizer does, for seconds: once for all ranks

    def body(comm):
        seen, clock = [], Clock()
        model = torch.nn.Sequential(torch.nn.Linear(50, 50), torch.nn.Linear(50, 1))
        optimizer = getattr(pycoll, kind)(torch.optim.SGD(model.parameters(), lr=0.01), model.named_parameters())
        pycoll.SlownessWatch(optimizer, window=5, callback=seen.append, comm=comm)
        for _ in range(30):
            optimizer.zero_grad()
            clock.now += 0.15 if comm.rank == 0 else 0.05
            model(torch.ones(4, 50)).mean().backward()
            optimizer.step()
        assert [(each.rank, each.slow) for each in seen if each.rank is not None] == [(0, True)], seen

    run_group(3, body)


@pytest.mark.parametrize("passes", [1, 3])
def test_the_others_wait_in_another_call(passes):
    """Rank 2's loader is slow, and the others wait for it before each backward pass, as in pycoll.data.scale()."""
    torch = pytest.importorskip("torch")
    importlib.import_module("torch._dynamo")

    def body(comm):
        seen, clock, model = [], Clock(), torch.nn.Linear(50, 1)
        optimizer = pycoll.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01))
        pycoll.SlownessWatch(optimizer, window=5, callback=seen.append, comm=comm)
        for _ in range(16):
            optimizer.zero_grad()
            for number in range(passes):
                is_late = number == passes - 1
                clock.now += 0.01 + 0.15 * is_late
                clock.blocked += 150_000_000 * (is_late and comm.rank != 2)
                with optimizer.no_sync():
                    model(torch.ones(4, 50)).mean().backward()
            optimizer.step()
        assert [(each.rank, each.slow) for each in seen] == [(2, True)], seen

    run_group(3, body)


def test_blocked_calls_need_no_marks():
    def body(comm):
        seen = []
        watch = pycoll.SlownessWatch(window=3, callback=seen.append, comm=comm)
        while not any(each.rank == 1 and each.slow for each in seen):
            time.sleep(0.1 * comm.rank)
            pycoll.data.scale(8)
            watch.step()

    run_group(2, body)


def test_a_slow_rank_is_left_out():
    """Another one is lost before that: the watch goes on with the optimizer."""
    torch = pytest.importorskip("torch")
    importlib.import_module("torch._dynamo")

    def body(comm):
        me, seen, clock = comm.rank, [], Clock()
        model = torch.nn.Linear(50, 50)
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        optimizer = pycoll.DistributedOptimizer(inner, model.named_parameters(), on_failure="continue")
        pycoll.SlownessWatch(optimizer, window=5, on_slow="evict", callback=seen.append, comm=comm)

        def step():
            optimizer.zero_grad()
            clock.now += 0.06 if me == 1 else 0.02
            model(torch.ones(4, 50)).mean().backward()
            optimizer.step()

        for _ in range(7):
            step()
        if me == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        if me == 1:
            with pytest.raises(pycoll.Error, match=r"was evicted because rank 1 on host .* is slow: busy for"):
                for _ in range(5000):
                    step()
            return
        while not any(each.rank == 0 and each.slow for each in seen):  # of those that are left then
            step()
        for _ in range(12):
            step()
        assert optimizer._comm.members == [2, 3]

    run_group(4, body, killed={0})


def test_arguments():
    def body(comm):
        with pytest.raises(pycoll.InvalidArgument, match=r"on_slow.*kill.*warn or evict"):
            pycoll.SlownessWatch(on_slow="kill", comm=comm)
        with pytest.raises(pycoll.InvalidArgument, match=r"wanted an optimizer with on_failure=\"continue\""):
            pycoll.SlownessWatch(on_slow="evict", comm=comm)
        with pytest.raises(pycoll.InvalidArgument, match="wanted a torch optimizer"):
            pycoll.SlownessWatch("adam", comm=comm)
        watch = pycoll.SlownessWatch(window=3, comm=comm)
        with pytest.raises(pycoll.InvalidArgument, match="no rank has reported its waiting time"):
            for _ in range(4):
                watch.step()

    run_group(2, body)


def test_a_link_that_degrades():
    """From step 60 on the last of three hosts sends a fifth. bench/run.py shaped_links does that to real links."""

    def body(comm):
        clock, seen, slow = Clock(), [], False

        def measure(*_):
            return [Link(a, b, 1e-4, 100e6, 20e6 if slow and b == 2 else 100e6) for a, b in ((0, 1), (0, 2), (1, 2))]

        slowness.measure, type(comm).hosts = measure, ["a", "b", "c"]
        watch = pycoll.SlownessWatch(window=5, callback=seen.append, comm=comm)
        for step in range(100):
            slow = step >= 60
            assert slow or not seen, seen
            clock.now += 0.02
            with watch.waiting():
                clock.now += 0.15 if slow else 0.03
            watch.step()
        (found,) = seen
        assert found.rank is None and found.evidence.startswith("communication has become slow"), found
        assert found.evidence.endswith("host c sends 160 Mbit/s at most, down from 800 Mbit/s at the beginning"), found

    run_group(3, body)

"""Systems that continue after failures go on without a rank that is stopped, however long their timeout is."""

import os
import signal
import time

import pytest
from support.namespaces import Forks, Hosts, missing
from support.waiting import DEADLINE, NEVER, Flags, until

import pycoll
from pycoll import mapreduce

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
TEST = 9  # The test's own flag, beside those of the ranks.


def stop_rank_2():
    if os.environ["RANK"] == "2":
        os.kill(os.getpid(), signal.SIGSTOP)


def square(x):
    stop_rank_2()
    time.sleep(0.01)
    return x * x


def ends_without_rank_2(places, body):
    with Hosts(max(places) + 1) as hosts, Forks(hosts, places, body) as ranks:
        until(lambda: ranks.running() <= 1)
        ends = ranks.wait(0)
    assert [end.returncode for end in ends] == [0, 0, None], "".join(end.stderr for end in ends)


@pytest.mark.parametrize("places", [(0, 0, 0), (0, 1, 2)], ids=["one host", "three hosts"])
def test_a_pool_gives_the_tasks_to_others(places):
    def body(_):
        with pycoll.init(NEVER) as comm, pycoll.TaskPool(comm) as pool:
            while pool and not pool.stats()["failures"]:
                assert list(pool.map(square, range(8))) == [x * x for x in range(8)]

    ends_without_rank_2(places, body)


def test_a_pool_shuts_down_without_an_idle_worker():
    def body(_):
        with pycoll.init(NEVER) as comm:
            pool = pycoll.TaskPool(comm)
            comm.barrier()
            stop_rank_2()
            with pool:
                pass

    ends_without_rank_2((0, 1, 2), body)


def test_a_pool_keeps_its_workers_while_it_hears_none():
    flags = Flags()

    def body(_):
        with pycoll.init(NEVER) as comm, pycoll.TaskPool(comm) as pool:
            if pool:
                flags.set(0)
                flags.wait(TEST)
                assert list(pool.map(abs, range(8))) == list(range(8))

    with Hosts(2) as hosts, Forks(hosts, (0, 1, 1), body) as ranks:
        flags.wait(0)
        with hosts.cut_off([0]):
            flags.set(TEST)
            time.sleep(3.5)
        ends = ranks.wait(DEADLINE)
    assert ends[0].returncode == 0, ends[0].stderr


def test_mapreduce_goes_on(tmp_path):
    for i in range(6):
        (tmp_path / f"{i}.txt").write_text("word\n")

    def body(_):
        with pycoll.init(NEVER):
            source = mapreduce.text(f"{tmp_path}/*.txt")
            out = str(tmp_path / "out")
            mapreduce.run(source, lambda line: stop_rank_2() or [(line, 1)], "sum", output=out, on_failure="continue")

    ends_without_rank_2((0, 1, 2), body)


@pytest.mark.parametrize("system", ["gossip", "sync"])
def test_training_goes_on(system):
    torch = pytest.importorskip("torch")
    pytest.importorskip("torch._dynamo")  # A process's first optimizer imports it, for seconds.

    def body(_):
        comm, model, changes = pycoll.init(NEVER), torch.nn.Linear(4, 4), []
        given = torch.optim.SGD(model.parameters(), lr=0.01), model.named_parameters(), comm
        how = {"on_failure": "continue", "on_members": changes.append}
        if system == "gossip":
            optimizer = pycoll.gossip.GossipOptimizer(*given, **how)
        else:
            optimizer = pycoll.PSOptimizer(*given, mode=system, **how)
        for step in range(6):
            if step == 2:
                stop_rank_2()
            optimizer.zero_grad()
            model(torch.ones(4)).sum().backward()
            optimizer.step()
        optimizer.close()
        assert changes == [[0, 1]]

    ends_without_rank_2((0, 1, 2), body)

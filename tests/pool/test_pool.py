"""pycoll.TaskPool: an Executor over ranks; what is raised, what cannot be pickled, and who dies."""

import gc
import itertools
import re
import sys
import threading
import time
from concurrent.futures import wait
from pathlib import Path

import numpy as np
import pytest
from support.launch import available, run_ranks
from support.pools import over, power

import pycoll
from pycoll import loopback
from pycoll.pool.task import Task, next_batch_size
from pycoll.runtime.messages import requests

WORKER = Path(__file__).parents[1] / "workers" / "pool.py"


def unlucky(x):
    if x == 7:
        raise ValueError("seven")
    return x


@pytest.mark.parametrize("size", [1, 2, 4])
def test_map_and_submit(size):
    def master(pool):
        assert list(pool.map(power, range(1000))) == [x * x for x in range(1000)]
        assert list(pool.map(power, [2, 3], [3, 2])) == [8, 9]
        assert sorted(pool.map(power, range(1000), ordered=False)) == [x * x for x in range(1000)]
        assert list(pool.map(power, range(10), chunksize=3)) == [x * x for x in range(10)]
        assert list(pool.map(power, [])) == []
        futures = [pool.submit(power, x, exponent=3) for x in range(200)]
        assert [future.result() for future in futures] == [x**3 for x in range(200)]
        return sum(pool.stats()["tasks"].values())

    assert (over(size, master) > 200) == (size > 1)


def test_what_a_task_raises():
    def master(pool):
        with pytest.raises(ValueError, match="seven"):
            pool.submit(unlucky, 7).result()
        came = []
        with pytest.raises(ValueError, match="seven"):
            came.extend(x for x in pool.map(unlucky, range(20), chunksize=5))
        for x in (came := pool.map(unlucky, range(20), chunksize=5)):  # what came before is not lost
            if x == 6:
                break
        with pytest.raises(ValueError, match="seven"):
            next(came)
        return pool.submit(power, 3).result()

    assert over(3, master) == 9


def test_tries_again():
    tries = itertools.count()

    def shaky():
        if next(tries) < 2:
            raise OSError("not yet")
        return "now"

    # By a name in this module: what is pickled by reference is the same object in every thread.
    globals()["shaky"] = shaky
    shaky.__qualname__ = "shaky"
    assert over(2, lambda pool: pool.submit(shaky).result(), retries=2, retry_on=(OSError,)) == "now"
    with pytest.raises(OSError, match="not yet"):
        tries = itertools.count()
        over(2, lambda pool: pool.submit(shaky).result(), retries=1, retry_on=(OSError,))


def total(*arrays):
    return np.concatenate([array.ravel() for array in arrays])


def test_arrays():
    def master(pool):
        for count in (1, 6, 7, 20):
            arrays = [np.arange(1000 * i, dtype=np.float64).reshape(-1, 10) for i in range(count)]
            np.testing.assert_array_equal(pool.submit(total, *arrays).result(), total(*arrays))
        assert list(pool.map(len, [np.zeros(100_000)] * 30)) == [100_000] * 30

    over(3, master)


def test_back_pressure():
    def master(pool):
        taken = itertools.count()
        results = pool.map(power, (next(taken) for _ in range(10_000)), chunksize=10)
        next(results)
        assert next(taken) < 500
        results.close()
        begin = time.monotonic()
        futures = [pool.submit(time.sleep, 0.01) for _ in range(30)]
        assert time.monotonic() - begin > 0.1  # not before most of the tasks were done
        return [future.result() for future in futures]

    over(2, master, waiting=5)


@pytest.mark.parametrize("ordered", [True, False])
def test_an_endless_map_keeps_nothing(ordered):
    def master(pool):
        results = pool.map(power, itertools.count(), chunksize=1, ordered=ordered)
        for _ in range(300):
            next(results)
        kept = sum(type(thing) is Task for thing in gc.get_objects())
        results.close()
        return kept

    assert over(3, master) < 60  # four a worker are under way


def test_map_reads_only_buffersize_chunks_ahead():
    def master(pool):
        inputs = itertools.count()
        results = pool.map(power, inputs, chunksize=5, buffersize=2)
        next(results)
        results.close()
        return next(inputs)

    assert over(3, master) == 10


def test_as_many_tasks_as_take_two_milliseconds_and_four_megabytes():
    assert next_batch_size(1, 0.0, 0.0, 1) == 4  # fourfold at most
    assert next_batch_size(100, 0.004, 1e3, 100) == 50
    assert next_batch_size(100, 0.001, 16 << 20, 100) == 25
    assert next_batch_size(1, 5.0, 1e9, 1) == 1


def dies(_):
    raise KeyboardInterrupt("enough")


def test_workers_that_die():
    def master(pool):
        deadly = pool.submit(dies, 0)
        with pytest.raises(pycoll.PeerFailed, match=r"rank [123] failed.*enough"):
            deadly.result()
        assert list(pool.map(power, range(100))) == [x * x for x in range(100)]
        last = [pool.submit(dies, 0) for _ in range(3)]
        for future in last:
            with pytest.raises(pycoll.PeerFailed):
                future.result()
        with pytest.raises(pycoll.PeerFailed, match="none of its 3 workers is left"):
            pool.submit(power, 1)
        return "the master lives"

    def run(comm):
        with pycoll.TaskPool(comm, retries=1) as pool:
            return master(pool) if pool else None

    # Two workers die of the first task, the third of another. Ctrl-C ends their threads.
    with pytest.raises(KeyboardInterrupt, match="enough"):
        loopback.run(4, run, timeout=30)


def test_between_nodes_heartbeats_show_who_lives(monkeypatch):
    """Ranks of one node, taken for those of two."""
    monkeypatch.setattr(requests, "between_nodes", lambda comm: True)

    def master(pool):
        pool.submit(time.sleep, 5).result()  # Both the master and the idle worker wait for longer than the timeout.
        return pool.submit(power, 4).result()

    assert over(3, master, retries=0, timeout=4) == 16  # A machine's stall of two seconds is no silence yet.


def test_between_nodes_a_silent_worker_counts_as_dead(monkeypatch):
    monkeypatch.setattr(requests, "between_nodes", lambda comm: comm.rank == 0)  # so that the worker sends nothing

    def run(comm):
        with pycoll.TaskPool(comm, retries=0, timeout=0.5) as pool:
            if pool:
                with pytest.raises(pycoll.PeerFailed, match=r"rank 1 failed: recv: rank 0 exceeded its timeout"):
                    pool.submit(time.sleep, 2).result()

    with pytest.raises(pycoll.Error, match="TaskPool: "):  # of the worker, which was given up
        loopback.run(2, run, timeout=30)


def slow_behind_fast(x):
    if x >= 300:
        time.sleep(0.06)
    return threading.current_thread().name


def test_tasks_may_take_longer_than_the_timeout_and_are_dealt_out_anew():
    """Batches are as many as suits tasks that take nothing; then come slow ones."""

    def master(pool):
        assert pool.submit(time.sleep, 1.3).result() is None
        for results in (
            [future.result() for future in [pool.submit(slow_behind_fast, x) for x in range(308)]],
            list(pool.map(slow_behind_fast, range(308))),
        ):
            assert len(set(results[300:])) > 1  # not all of them by the one that had them in its batch

    over(3, master, timeout=1)


def test_shutdown_in_a_callback():
    said = []

    def master(pool):
        def stop(future):
            try:
                pool.shutdown()
            except RuntimeError as error:
                said.append(str(error))

        future = pool.submit(time.sleep, 0.1)
        future.add_done_callback(stop)
        future.result(10)

    over(3, master)
    assert said == ["cannot join current thread"]


def test_where_it_was_raised_is_told():
    def master(pool):
        with pytest.raises(ValueError, match="seven") as raised:
            pool.submit(unlucky, 7).result()
        return str(raised.value.__cause__)

    assert re.search(r"On rank 1:\nTraceback .*in unlucky.*ValueError: seven", over(2, master), re.DOTALL)


def test_callbacks_may_submit_and_raise_what_they_like():
    def master(pool):
        second, came = [], threading.Event()

        def callback(future):
            second.extend(pool.submit(power, x) for x in range(5))  # more than may wait
            came.set()
            sys.exit("of no consequence")

        pool.submit(power, 2).add_done_callback(callback)
        assert came.wait(20)
        return [future.result() for future in second]

    assert over(2, master, waiting=2) == [0, 1, 4, 9, 16]


def test_who_waits_for_what_is_cancelled_goes_on():
    def master(pool):
        futures = [pool.submit(time.sleep, 0.05) for _ in range(20)]
        pool.shutdown(cancel_futures=True)
        return len(wait(futures, timeout=10).not_done)

    assert over(2, master) == 0


def test_idle_workers_stay():
    def master(pool):
        time.sleep(1.3)
        return pool.submit(power, 4).result()

    assert over(2, master, timeout=1) == 16


@pytest.mark.parametrize(
    "options",
    [{"retries": -1}, {"waiting": 0}, {"waiting": True}, {"timeout": -1}, {"timeout": "5"}, {"retry_on": "OSError"}],
)
def test_bad_arguments(options):
    with pytest.raises(pycoll.InvalidArgument, match=f"TaskPool: .*{next(iter(options))} "):
        pycoll.TaskPool(**options)
    with pytest.raises(pycoll.InvalidArgument, match="chunksize is -1"):
        pycoll.TaskPool(retry_on=OSError).map(power, [1], chunksize=-1)


def test_ranks_that_disagree():
    def run(comm):
        said = "TaskPool: retries is -1, wanted a whole number of at least 0 .on rank 1."
        with pytest.raises(pycoll.InvalidArgument, match=said):
            pycoll.TaskPool(comm, retries=-comm.rank)
        with pytest.raises(pycoll.MismatchError, match="TaskPool: retries is 1 on rank 1, but 0 on rank 0"):
            pycoll.TaskPool(comm, retries=comm.rank)

    loopback.run(2, run, timeout=20)


@pytest.mark.parametrize("size", [1, 2])
def test_after_the_end(size):
    def master(pool):
        pool.shutdown()
        with pytest.raises(RuntimeError, match="shut down"):
            pool.submit(power, 1)

    over(size, master)


@pytest.mark.sweep
@pytest.mark.mpi
@pytest.mark.parametrize("launcher", ["shm", "mpi"])
def test_kill_a_worker(launcher, tmp_path):
    if not available(launcher):
        pytest.skip("no mpirun")
    run = run_ranks(WORKER, 3, launcher, [str(tmp_path)], timeout=90, survive=True)
    assert re.search(r"^\d+ repeated, ", run.stdout, re.MULTILINE), run
    assert run.leftovers == []

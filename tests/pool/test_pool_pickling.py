"""pycoll.TaskPool: what does not come through pickle is an error of its own task, and costs nothing else."""

import itertools
import threading

import numpy as np
import pytest
from support.pools import over, power

import pycoll


def lock_of(_):
    return threading.Lock()


def lock_at_7(x):
    return threading.Lock() if x == 7 else x


def test_what_cannot_be_pickled():
    def master(pool):
        futures = [pool.submit(power, x) if x % 5 else pool.submit(power, threading.Lock()) for x in range(50)]
        for x, future in enumerate(futures):
            if x % 5:
                assert future.result() == x * x
            else:
                with pytest.raises(TypeError, match="pickle"):
                    future.result()
        with pytest.raises(TypeError, match="the result cannot be pickled"):
            pool.submit(lock_of, 0).result()
        results = pool.map(lock_at_7, range(20), chunksize=5)
        assert list(itertools.islice(results, 7)) == list(range(7))
        with pytest.raises(TypeError, match="the result cannot be pickled"):
            next(results)

    over(3, master)


class Brittle:
    """Can be pickled, but not back."""

    def __reduce__(self):
        return power, ("no", "number")


def brittle(_):
    return Brittle()


def test_what_cannot_be_unpickled():
    def master(pool):
        futures = [pool.submit(power, Brittle() if x == 30 else x) for x in range(60)]
        with pytest.raises(TypeError):
            futures.pop(30).result()
        assert sum(future.result() for future in futures) == sum(x * x for x in range(60)) - 900
        with pytest.raises(TypeError):
            pool.submit(brittle, 0).result()

    over(2, master)


class Odd(Exception):
    """Can be pickled, but not back."""

    def __init__(self, a, b):
        super().__init__(f"{a} and {b}")


class OddResult(Brittle):
    pass


calls = []


def odd(x):
    calls.append(x)
    if x == 5:
        raise Odd("one", "other")
    if x == 6:
        raise SystemExit(3)
    return OddResult() if x == 7 else x


def test_what_does_not_come_through_pickle_costs_nothing_else():
    def master(pool):
        futures = [pool.submit(odd, x) for x in range(10)]
        with pytest.raises(pycoll.Error, match="a task raised Odd: one and other; Odd itself cannot be unpickled"):
            futures[5].result()
        with pytest.raises(SystemExit):
            futures[6].result()
        with pytest.raises(TypeError, match="the result cannot be unpickled"):
            futures[7].result()
        assert [futures[x].result() for x in (0, 4, 8, 9)] == [0, 4, 8, 9]
        assert sorted(calls) == list(range(10))  # none of them twice
        results = pool.map(odd, range(10), chunksize=10)
        assert list(itertools.islice(results, 5)) == list(range(5))  # what came before is not lost
        with pytest.raises(pycoll.Error, match="a task raised Odd"):
            next(results)

    calls.clear()
    over(2, master)


class Untold(Exception):
    """An exception that can neither be pickled nor printed."""

    def __init__(self):
        self.lock = threading.Lock()

    def __str__(self):
        raise RuntimeError("no text")


def untold(x):
    raise Untold


def locks(x):
    return np.array([threading.Lock()], dtype=object)


@pytest.mark.parametrize(
    ("task", "kind", "said"), [(locks, TypeError, "cannot be pickled"), (untold, pycoll.Error, "Untold")]
)
def test_arrays_of_objects_and_exceptions_without_text(task, kind, said):
    def master(pool):
        with pytest.raises(kind, match=said):
            pool.submit(task, 1).result(10)
        with pytest.raises(kind, match=said):
            list(pool.map(task, range(3)))
        return pool.submit(power, 3).result(10)

    assert over(3, master) == 9

"""Runs MapReduce jobs over ranks."""

import numpy as np
import pytest

import pycoll
from pycoll import loopback, mapreduce
from pycoll.mapreduce import memory


@pytest.fixture(autouse=True)
def no_budget(monkeypatch):
    monkeypatch.setattr(memory, "resident", lambda: 0)


def over(size, *args, **options):
    """All ranks' results of a job, one list a rank, and their stats."""

    def run(comm):
        result = mapreduce.run(*args, comm=comm, **options)
        return list(result) if not result.files else result.files, result.stats

    results = loopback.run(size, run, timeout=60)
    return [result for result, _ in results], [stats for _, stats in results]


def fails(error, match, *args, size=2, **options):
    """Every rank raises; `match` is what one of them says, the others name it."""

    def run(comm):
        try:
            mapreduce.run(*args, comm=comm, **options)
        except BaseException as raised:
            return raised
        finally:
            assert comm.allreduce(np.ones(1)).item() == size  # the communicator can be used on

    raised = loopback.run(size, run, timeout=60)
    assert all(isinstance(each, (error, pycoll.Error)) for each in raised), raised
    assert any(isinstance(each, error) and match in str(each) for each in raised), raised
    return raised


def halves(line):
    for word in line.split():
        yield word[: len(word) // 2], len(word)

"""Over MPI, ranks end where others still wait: while groups are made, after the last operation, before the first."""

import re
from pathlib import Path

import pytest
from support.launch import available, run_ranks

WORKER = Path(__file__).with_name("mpi_ends.py")
pytestmark = [pytest.mark.mpi, pytest.mark.skipif(not available("mpi"), reason="no mpirun here")]


@pytest.mark.sweep
@pytest.mark.parametrize("moment", [0.05, 0.2])
def test_death_while_groups_are_made(moment):
    run = run_ranks(WORKER, 3, "mpi", ["split", str(moment)], 60, survive=True)
    errors = re.findall(r"rank \d raised (\w+): (.*)", run.stdout)
    assert not run.timed_out and len(errors) == 2, run
    assert all(kind == "PeerFailed" for kind, _ in errors), run


@pytest.mark.sweep
@pytest.mark.parametrize("begin", ["pycoll", "mpi4py"])
@pytest.mark.parametrize("end", ["exit", "kill"])
def test_a_rank_that_ends_after_the_last_operation(begin, end):
    """The others end as well, though MPI_Finalize would wait for it."""
    run = run_ranks(WORKER, 3, "shm", [f"last_{end}", begin], 60, survive=True)
    assert not run.timed_out, run
    assert run.stdout.count("is done") == 2, run


def test_a_rank_that_never_comes(tmp_path):
    run = run_ranks(WORKER, 3, "mpi", ["missing", str(tmp_path)], 60, survive=True)
    errors = re.findall(r"rank \d raised (\w+): (.*)", run.stdout)
    assert errors == [("Timeout", "init: rank 2 did not arrive within 3 s")] * 2, run


def test_a_death_in_init(tmp_path):
    run = run_ranks(WORKER, 3, "mpi", ["dies_in_init", str(tmp_path)], 60, survive=True)
    errors = re.findall(r"rank \d raised (\w+): (.*)", run.stdout)
    assert len(errors) == 1 and errors[0][0] == "PeerFailed" and "rank 1 on host" in errors[0][1], run

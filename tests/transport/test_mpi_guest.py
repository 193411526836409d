"""pycoll shares MPI with the program and its other libraries."""

from pathlib import Path

import pytest
from support import mpi_levels
from support.launch import OVER, available, mpi_kind, run_ranks

WORKER = Path(__file__).with_name("mpi_guest.py")
pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(not available("mpi"), reason="no mpirun here"),
    pytest.mark.skipif(bool(OVER), reason="they choose their transports"),
]


def run(*words):
    return run_ranks(WORKER, 2, "mpi", words, env={"PYCOLL_TRANSPORT": "auto"})


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("level", "hosts"), [("funneled", 2), ("single", 1), ("serialized", 2), ("multiple", 1), ("multiple", 2)]
)
def test_every_thread_level_works_and_the_programs_requests_move(level, hosts):
    ended = run("levels", level, str(hosts))
    assert ended.ok and ended.stdout.count("done") == 2, ended
    warnings = ended.stderr.count("using TCP between hosts, because MPI runs below MPI_THREAD_MULTIPLE")
    assert warnings == (hosts == 2 and level != "multiple"), ended


@pytest.mark.cold
@pytest.mark.sweep
@pytest.mark.parametrize("case", ["funneled 2", "single 1", "serialized 2", "multiple 2", "funneled 2 torch"])
def test_pycoll_keeps_to_the_thread_level_that_it_is_granted(case, tmp_path):
    level, hosts, *rest = case.split()
    words = [mpi_levels.build_profiler(tmp_path), str(mpi_levels.LEVELS.index(level)), hosts, *rest]
    ended = run_ranks(mpi_levels.WORKER, 2, "mpi", words, env={"PYCOLL_TRANSPORT": "auto"})
    assert ended.ok and ended.stdout.count("done") == 2, ended
    assert ended.stderr.count("MPI runs below MPI_THREAD_MULTIPLE") == (hosts == "2" and level != "multiple"), ended


@pytest.mark.cold
def test_mpi4py_can_follow_pycoll_at_a_low_thread_level():
    """Only Open MPI has a variable that lowers the level."""
    words = ["late_mpi4py", "1" if mpi_kind() == "openmpi" else "3"]
    ended = run_ranks(WORKER, 2, "shm", words, env={"OMPI_MPI_THREAD_LEVEL": "1"})
    assert ended.ok and ended.stdout.count("done") == 2, ended


@pytest.mark.sweep
@pytest.mark.parametrize("first", ["program", "pycoll"])
def test_the_worlds_error_handler_changes_only_if_pycoll_initializes_mpi(first):
    ended = run("error_handler", first)
    assert ended.ok and ended.stdout.count("done") == 2, ended


def test_a_communicator_works_and_leaves_nothing_or_is_refused():
    ended = run("communicators")
    assert ended.ok and ended.stdout.count("done") == 2, ended


@pytest.mark.cold
def test_mpi_is_finalized_after_exit_handlers_and_destructors():
    ended = run("last_words")
    assert ended.ok and ended.stdout.count("sum 2") == ended.stdout.count("freed") == 2, ended


def test_a_rank_that_raises_at_the_end_does_not_hang_the_job():
    ended = run("one_raises")
    assert ended.returncode != 0 and not ended.timed_out and ended.stdout.count("done") == 1, ended


@pytest.mark.cold
def test_mpi4py_can_still_abort_the_job():
    ended = run_ranks("-m", 2, "shm", ["mpi4py", str(WORKER), "aborts"])
    assert ended.returncode != 0 and not ended.timed_out and "done" not in ended.stdout, ended

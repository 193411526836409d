"""What a failed call or a closed group leaves under way reaches neither the caller's arrays nor a later group."""

from pathlib import Path

import pytest
from support.launch import OVER, available, mpi_kind, run_ranks

WORKER = Path(__file__).with_name("late_messages.py")
STOPS = WORKER.with_name("mpi_stops.py")
# Over sockets Open MPI needs both ranks for a transfer, as between hosts. In shared memory the receiver reads alone.
SOCKETS = {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "self,tcp", "OMPI_MCA_btl_tcp_if_include": "lo"}
NETWORKS = {"memory": {}, "sockets": SOCKETS}
pytestmark = [pytest.mark.mpi, pytest.mark.skipif(not available("mpi"), reason="no mpirun here")]


@pytest.mark.sweep
@pytest.mark.parametrize("transport", ["mpi", "shm", "tcp"])
def test_a_rank_that_resumes_cannot_touch_the_arrays_of_a_failed_call(transport):
    run = run_ranks(WORKER, 2, "mpi", ["stalls"], env={"PYCOLL_TRANSPORT": transport, **SOCKETS})
    assert run.stdout.count("done") == 2 and run.returncode == 0, run


@pytest.mark.parametrize("network", NETWORKS)
@pytest.mark.parametrize(
    ("ranks", "first", "count"),
    [
        pytest.param(2, 0, 12, marks=pytest.mark.slow),
        pytest.param(2, 100, 28, marks=pytest.mark.campaign),
        pytest.param(3, 200, 40, marks=pytest.mark.campaign),
    ],
)
def test_stops_during_long_transfers(network, ranks, first, count):
    seeds = [str(first + 1000 * (network == "sockets")), str(count)]
    run = run_ranks(STOPS, ranks, "mpi", ["stop", *seeds], 300, env=NETWORKS[network])
    assert run.stdout.count("done") == ranks and run.returncode == 0, run


@pytest.mark.campaign
@pytest.mark.parametrize("seed", range(40))
def test_a_kill_during_a_long_transfer(seed):
    run = run_ranks(STOPS, 3, "mpi", ["kill", str(seed), "1"], env=SOCKETS if seed % 2 else {}, survive=True)
    assert run.stdout.count("done") == 2 and not run.timed_out, run


@pytest.mark.skipif(OVER not in (None, "mpi"), reason="only MPI has tags")
def test_reused_tags_never_match_messages_of_a_closed_group():
    run = run_ranks(WORKER, 2, "mpi", ["reused_tags"])
    assert run.stdout.count("done") == 2 and run.returncode == 0, run


@pytest.mark.skipif(mpi_kind() != "openmpi", reason="needs Open MPI")
def test_ulfm_is_off_when_its_variable_is_zero():
    run = run_ranks(WORKER, 2, "mpi", ["ulfm"], env={"OMPI_MCA_mpi_ft_enable": "0"})
    assert run.stdout.count("False") == 2, run

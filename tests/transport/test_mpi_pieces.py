"""The MPI transport delivers the same bytes however it cuts, joins and stages messages."""

from pathlib import Path

import pytest
from support.launch import available, run_ranks
from support.starts import Start, over_ranks

WORKER = Path(__file__).with_name("mpi_pieces.py")
SOCKETS = {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "self,tcp", "OMPI_MCA_btl_tcp_if_include": "lo"}
ZERO_COPY = Start("mpi", 3, "mpi_offload.large", PYCOLL_MPI_ZERO_COPY="1")
pytestmark = [pytest.mark.mpi, pytest.mark.skipif(not available("mpi"), reason="no mpirun here")]


@pytest.mark.slow
@pytest.mark.parametrize("env", [{}, {"PYCOLL_MPI_ZERO_COPY": "1"}, {"PYCOLL_LOSSLESS": "on"}], ids=str)
def test_every_length_arrives(env):
    run = run_ranks(WORKER, 3, "mpi", timeout=180, env=env)
    assert run.ok, run


@over_ranks(Start("mpi", 2, "mpi_senders", **SOCKETS))
def test_senders_ahead_of_their_receivers(start, case):
    start.check(case)


@over_ranks(Start("mpi", 2, "mpi_offload"), Start("shm", 3, "mpi_offload").slow(), ZERO_COPY.slow())
def test_the_collectives_of_mpi(start, case):
    start.check(case)

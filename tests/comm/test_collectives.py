"""Every collective, algorithm, type and operator over real ranks, and all else that a communicator does."""

import pytest
from support.starts import Start, over_ranks

pytest.importorskip("torch")
WORKERS = ("collectives", "communicator", "messages")


# tests/cpp has 1 to 17 ranks.
@over_ranks(
    Start("fork", 2, *WORKERS),
    Start("fork", 1, *WORKERS),
    Start("fork", 5, *WORKERS).slow(),
    Start("shm", 3, *WORKERS).slow(),
    Start("mpi", 2, *WORKERS),
    Start("tcp", 2, *WORKERS).extended(),
    Start("tcp", 5, *WORKERS).campaign(),
)
def test_communicator(start, case):
    start.check(case)

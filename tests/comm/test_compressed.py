"""Collectives with a codec, over real ranks and over nodes of several ranks: see workers/compressed*.py."""

import pytest
from support.starts import Start, over_ranks

pytest.importorskip("torch")


@over_ranks(
    Start("fork", 2, "compressed"),
    Start("fork", 3, "compressed"),
    Start("mpi", 4, "compressed", RANKS_PER_NODE="2").slow(),
)
def test_compressed_allreduce(start, case):
    start.check(case)


@over_ranks(
    Start("fork", 1, "compressed_chunks"),
    Start("fork", 3, "compressed_chunks"),
    Start("mpi", 4, "compressed_chunks", RANKS_PER_NODE="2").slow(),
)
def test_compressed_chunks(start, case):
    start.check(case)

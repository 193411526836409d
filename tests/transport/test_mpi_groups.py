"""`.mpi` of a group works between hosts, where a thread of the link receives all the time."""

from support.starts import Start, over_ranks


@over_ranks(Start("mpi", 2, "mpi_groups", RANKS_PER_NODE="1"))
def test_mpi_of_a_group(start, case):
    start.check(case)

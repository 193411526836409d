"""Messages are served in order of arrival, take bounded memory, and time out only while somebody waits."""

from support.launch import Start, over_ranks


@over_ranks(
    Start("fork", 3, "message_flow"),
    Start("tcp", 3, "message_flow").slow(),
    Start("mpi", 3, "message_flow").slow(),
)
def test_message_flow(start, case):
    start.check(case)

"""The pings from which the search for sites starts."""

from types import SimpleNamespace

from support.launch import run_group

from pycoll.comm import site_probe


def test_the_shortest_round_trip_counts():
    """Noise only ever adds time. On rank 0's clock, the first ping takes 10 s and the second 3 s."""

    def body(comm):
        site_probe.time = SimpleNamespace(perf_counter=iter([1.0, 11.0, 20.0, 23.0, 30.0]).__next__)
        assert site_probe._round_trips(comm, [(0, 1)]) == [3.0] * (comm.rank == 0)

    run_group(2, body)

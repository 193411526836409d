"""bench/run.py sweep: how it times a feature, and its table."""

import pytest
from sweep import arrays, report
from sweep.features import feature, measure, require, row_of

from pycoll import loopback


@pytest.mark.parametrize("each", arrays.FEATURES, ids=lambda each: each.name)
def test_a_feature_is_timed_beside_its_peer(each):
    first, second = loopback.run(2, lambda comm: measure(comm, each, each.sizes[0]))
    assert first == second and first["feature"] == each.name and min(first["seconds"], first["peer_seconds"]) > 0


def test_a_wrong_result_ends_the_measurement():
    def acts(comm, size):
        yield comm.barrier, comm.barrier
        require(size == 0, "the sum")

    with pytest.raises(RuntimeError, match="the sum is wrong"):
        loopback.run(1, lambda comm: measure(comm, feature("a", "b", "bytes", (1,), acts), 1))


def test_the_table_has_the_peers_time_over_pycolls_for_each_size():
    rows = [row_of("a sum", "Gloo", "bytes", size, 2.0, peer, place="here") for size, peer in ((30, 1.0), (7200, 5.0))]
    assert report.table(rows).splitlines()[-1] == "| a sum | here | Gloo | 30, 7.2 k bytes | 0.50 | 2.50 |  |"

"""The order of sums on the CUDA mock: tests/comm/test_sum_order.py has the same for host arrays."""

import os

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream

pytest.importorskip("ml_dtypes")

from support.launch import run_group
from support.sum_order import check_invariant_sums, check_site_collectives, check_slow_hosts, regrouped, tree_sum

IS_QUICK = os.environ.get("PYCOLL_TEST_QUICK") == "1"

pytestmark = [
    pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not()),
    pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="it wants five devices of the stand-in"),
    pytest.mark.slow,
]


@pytest.mark.parametrize(("size", "layout"), [(2, {}), (4, {}), (5, {"nodes": "00112", "sites": "01002"})])
def test_sums_on_devices(size, layout, tmp_path):
    def body(comm):
        runtime.forget()
        runtime.configure(devices=size, seed=size, patience=120)
        runtime.call("cudaSetDevice", comm.rank)
        stream = Stream()
        moves = {"place": lambda x: DeviceArray(x, comm.rank, stream), "read": lambda x: x.get()}
        fixed = regrouped(comm, tmp_path / "a", invariant=True, **layout)
        check_invariant_sums(fixed, size, 12, longest=9000, **moves)
        if size == 4 and not IS_QUICK:  # Three segments follow each other.
            parts = list(np.random.default_rng(0).standard_normal((size, 1_100_000)))
            assert (fixed.allreduce(moves["place"](parts[comm.rank])).get() == tree_sum(parts)).all()
        if layout:
            check_site_collectives(regrouped(comm, tmp_path / "b", **layout), 3, 5, **moves)
            placed = regrouped(comm, tmp_path / "c", nodes=range(size), sites="01020")
            check_slow_hosts(placed, [1, 3], "float32", **moves)

    run_group(size, body, timeout=400, op_timeout=120, transport="shm")

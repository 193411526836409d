"""Two ranks have no partial sums, so a reduce of 16-bit floats need not travel as float32."""

import ml_dtypes
import numpy as np
from support.launch import run_group


def test_two_ranks_send_16_bits_and_round_once():
    def body(comm):
        for dtype in (np.float16, ml_dtypes.bfloat16):
            # The sums overflow float16, but their averages do not.
            both = np.random.default_rng(0).uniform(-6e4, 6e4, (2, 300_001)).astype(dtype)
            x, before = both[comm.rank].copy(), comm.stats()["wire_bytes"]
            comm.reduce(x, root=1, op="avg", algo="tree")
            if comm.rank == 1:
                assert np.array_equal(x, both.astype(np.float32).mean(0).astype(dtype))
            else:
                assert comm.stats()["wire_bytes"] - before == x.nbytes

    run_group(2, body, 120, 60)

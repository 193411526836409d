"""An operation that nobody waits for needs no help from its caller. bench/run.py overlap measures what that gains."""

import numpy as np
import pytest
from support.launch import run_group
from support.waiting import Flags, until

COUNT = 16 << 18  # float32: 16 MiB


@pytest.mark.parametrize("transport", ["shm", "tcp"])
@pytest.mark.parametrize("memory", ["private", "symmetric"])
def test_an_allreduce_goes_on_while_no_rank_calls(memory, transport):
    begun, summed = Flags(), Flags()

    def body(comm):
        x = comm.empty(COUNT) if memory == "symmetric" else np.empty(COUNT, np.float32)
        x.fill(comm.rank + 1)
        if comm.rank == 1:
            begun.wait(0)  # so the first one's call has returned before the operation could end
        work = comm.allreduce(x, wait=False)
        begun.set(comm.rank)
        until(lambda: x[-1] == 3 and (x == 3).all())
        summed.set(comm.rank)
        summed.wait(0, 1)
        work.wait()

    run_group(2, body, transport=transport)

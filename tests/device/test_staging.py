"""What devices send over messages goes in segments. bench/run.py staging measures how well their stages overlap."""

from pathlib import Path

import cuda_stand_in
import pytest
from support.devices import on_device
from support.launch import available, run_ranks

WORKER = Path(__file__).parents[1] / "workers" / "staging.py"


@pytest.mark.slow
@pytest.mark.skipif(cuda_stand_in.has_gpu() or bool(cuda_stand_in.why_not()), reason="its bus is the stand-in's")
@pytest.mark.skipif(not available("mpi"), reason="no mpirun")
@pytest.mark.parametrize("bus", [0, 3e8], ids=["the transport is slower", "the bus is slower"])
def test_segments_arrive_whichever_stage_is_the_slowest(bus):
    run = run_ranks(WORKER, 2, "mpi", timeout=120, env=on_device(seed=0, bus=bus))
    assert run.ok and run.stdout.count("right") == 2, run

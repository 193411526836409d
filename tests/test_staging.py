"""What devices send over messages: copies both ways and the transport work at the same time."""

import re
from pathlib import Path

import cuda_stand_in
import pytest
from devices import on_device
from launch import available, run_ranks

WORKER = Path(__file__).parent / "workers" / "staging_speed.py"


@pytest.mark.skipif(cuda_stand_in.has_gpu() or bool(cuda_stand_in.why_not()), reason="its bus is the stand-in's")
@pytest.mark.skipif(not available("mpi"), reason="no mpirun")
@pytest.mark.speed
def test_stages_overlap():
    # So slow a bus that processors have time for all else. One stage after the other would have a share below 0.5.
    run = run_ranks(WORKER, 2, "mpi", timeout=120, env=on_device(seed=0, bus=3e8))
    shares = dict(re.findall(r"^(\w+) ([\d.]+) ", run.stdout, re.MULTILINE))
    assert run.ok and set(shares) == {"broadcast", "message"}, run
    assert min(map(float, shares.values())) > 0.7, run

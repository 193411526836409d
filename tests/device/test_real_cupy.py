"""The real CuPy on the CUDA mock: seeded programs beside torch's tensors and host arrays, and the example."""

import os
import re
import sys
from pathlib import Path

import cuda_stand_in
import pytest
from cuda_stand_in import real_cupy
from support.launch import check_command, run_ranks

TESTS = Path(__file__).parents[1]

pytestmark = pytest.mark.skipif(bool(real_cupy.why_not()), reason=real_cupy.why_not())


@pytest.mark.extended
def test_the_example():
    example, env = TESTS.parent / "examples" / "cupy_arrays.py", cuda_stand_in.environment({"cupy": 1, "devices": 2})
    done = run_ranks(example, 2, env=env)
    assert done.ok and not done.leftovers, done
    errors = {int(steps): float(error) for steps, error in re.findall(r"^ *(\d+) +(\d\.\d+)$", done.stdout, re.M)}
    # Inputs below 5 are rounded twice, each time by at most 5/254. Only the last step's error is not made up for.
    assert list(errors) == [1, 4, 16] and all(0 < error < 10 / 254 / steps for steps, error in errors.items()), done


@pytest.mark.skipif(not cuda_stand_in.TENSORS.exists(), reason="the stand-in was built without torch")
@pytest.mark.parametrize(
    "count", [35, 210, pytest.param(5000, marks=[pytest.mark.campaign, pytest.mark.timeout(3600)])]
)
@pytest.mark.slow
def test_devices_give_the_bits_and_errors_of_the_host(count):
    command = [sys.executable, "-m", "device_differential", "--count", str(count)]
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}  # No fork server has the mock.
    done = check_command(command, 300 + count / 2, cwd=TESTS, env=env)
    counts = {kind: int(number) for kind, number in re.findall(r"(\w[\w ]*): (\d+)", done.stdout)}
    assert counts["programs"] == count and min(counts["torch"], counts["cupy"], counts["allreduce"]) > count / 4
    assert 0 < counts["refused calls"] < count / 3 and counts["bounded in bytes"] > count / 50

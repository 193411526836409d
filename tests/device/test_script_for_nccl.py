"""Scripts that name "nccl" on several hosts: their packets and their results. script_for_nccl.py has the cases."""

import os
import sys
from importlib.util import find_spec
from pathlib import Path

import cuda_stand_in
import pytest
from support.devices import on_device
from support.launch import check_command
from support.namespaces import missing

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.cold,
    pytest.mark.skipif(cuda_stand_in.has_gpu() or not cuda_stand_in.TENSORS.exists(), reason="wants the mock's torch"),
    pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made"),
]
CASES = ["the_example", "what_gpu_scripts_use", "a_step_on_a_distant_link"]
CASES += ["trainer"] if find_spec("transformers") else []
LIGHTNING = [pytest.mark.campaign, pytest.mark.skipif(not find_spec("lightning"), reason="no lightning")]


@pytest.mark.slow
@pytest.mark.parametrize(
    "cases", [pytest.param(CASES, id="torch"), pytest.param(["lightning"], marks=LIGHTNING, id="lightning")]
)
def test_it_is_encrypted_and_has_the_results_of_cpus(cases):
    check(cases, PYCOLL_CODEC="int8")


def test_local_steps_have_the_results_of_cpus():
    check(["local_steps"], PYCOLL_SYNC_EVERY="2")


def check(cases, **option):
    env = os.environ | on_device(seed=1, torch=1, devices=4) | option | {"OMP_NUM_THREADS": "1"}
    env |= {"PYCOLL_SECRET": "of-the-tests-alone", "PYCOLL_INTERFACE": "eth0"}
    env["PYTHONPATH"] += os.pathsep + str(Path(__file__).parents[2] / "tools" / "hosts")
    done = check_command([sys.executable, Path(__file__).with_name("script_for_nccl.py"), *cases], 600, env=env)
    assert [line for line in done.stdout.splitlines() if line.endswith(" ok")] == [f"{case} ok" for case in cases]

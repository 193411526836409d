"""The experiments of `make gpu`: all hold on the stand-in, and each says so on a runtime that behaves otherwise."""

import json
import os
import re
import sys
import time
from pathlib import Path

import cuda_stand_in
import gpu.run
import pytest
from cuda_stand_in import runtime
from gpu.__main__ import parse as parse_arguments
from gpu.beliefs import kernels
from gpu.beliefs.__main__ import EXPERIMENTS
from gpu.figures import Belief, parse
from gpu.steps import Step
from support.launch import run_command
from workers.other_runtimes import OTHERS

ROOT = Path(__file__).resolve().parents[2]
pytestmark = pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())
# Whatever these find is what some machine does, and the stand-in can imitate it.
NEVER_FALSE = {"queues_here", "loading_here", "peer_access"}


@pytest.fixture(autouse=True)
def plain_stand_in(monkeypatch):
    """Other tests leave settings in this process's environment."""
    for name in [name for name in os.environ if name.startswith("STAND_IN_")]:
        monkeypatch.delenv(name)
    kernels.build(kernels.find_nvcc())


def judged(*words: object, code: int = 0, **settings: object) -> dict[str, Belief]:
    """What Python says of beliefs when it is started with these words, on a stand-in with these settings."""
    env = os.environ | cuda_stand_in.environment(settings)
    env["PYTHONPATH"] = f"{ROOT / 'bench'}{os.pathsep}{ROOT / 'tests'}"
    ended = run_command([sys.executable, *map(str, words)], 200, env=env)
    assert ended.returncode == code, ended.stdout + ended.stderr
    return {said.name: said for kind, said in map(parse, ended.stdout.splitlines()) if kind == "belief"}


@pytest.mark.slow
def test_all_beliefs_hold_on_the_stand_in():
    said = judged("-m", "gpu.beliefs", launches=64) | judged("-m", "gpu.beliefs", "--by-mps")
    assert set(said) == {each.name for each in EXPERIMENTS}
    assert [each for each in said.values() if each.outcome not in ("holds", "property")] == []
    assert {each.setting for each in said.values() if each.outcome == "property"} == {
        "STAND_IN_CAPABILITY=90",
        "STAND_IN_LAUNCHES=64",
        "STAND_IN_LAZY=0",
        "STAND_IN_NO_FILES=0",
        "STAND_IN_NO_IPC=0",
        "STAND_IN_NO_PEER=0",
        "STAND_IN_ONE_QUEUE=0",
        "STAND_IN_OTHER_ADDRESS=0",
        "STAND_IN_TURNS=FOLDER",
    }


@pytest.mark.slow
def test_each_belief_is_false_on_a_runtime_that_behaves_otherwise():
    said = judged(ROOT / "tests" / "workers" / "other_runtimes.py")
    assert set(said) == {each.name for each in EXPERIMENTS} - NEVER_FALSE
    assert [each for each in said.values() if each.outcome != "false" or OTHERS[each.name].seen not in each.seen] == []


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "setting", "value"),
    [
        ("kernel_image", "capability", 75),
        ("kernel_image", "capability", 61),
        ("host_address", "other_address", 1),
        ("queues_here", "one_queue", 1),
        ("loading_here", "lazy", 1),
        ("ipc", "no_ipc", 1),
        ("file_descriptors", "no_files", 1),
        ("peer_access", "no_peer", 1),
        ("peer_access", "broken_peer", 1),
        ("time_slices", "turns", ""),
    ],
)
def test_a_property_names_the_setting_that_imitates_it(name, setting, value):
    waits_in_vain = ["--patience", "0.02"] if name.endswith("_here") else []
    said = judged("-m", "gpu.beliefs", name, *waits_in_vain, **{setting: value})[name]
    assert (said.outcome, said.setting) == ("property", f"STAND_IN_{setting.upper()}={value}"), said


@pytest.mark.parametrize(
    ("settings", "names", "why"),
    [
        ({"devices": 1}, ["thread_device", "peer_access", "dead_peer_on_another_gpu"], "one GPU only"),
        ({"turns": ""}, ["sticky_error", "dead_peer"], "others who use this machine's MPS"),
        ({"no_ipc": 1}, ["dead_peer"], "cudaIpcOpenMemHandle"),
        ({"capability": 61}, ["stream_order"], "cudaErrorNoKernelImageForDevice"),
    ],
)
def test_what_a_machine_lacks_is_not_called_false(settings, names, why):
    said = judged("-m", "gpu.beliefs", *names, **settings)
    assert [(said[name].outcome, why in said[name].seen) for name in names] == [("not checked", True)] * len(names), (
        said
    )


def test_when_the_time_is_over_the_rest_is_named():
    said = judged("-m", "gpu.beliefs", "--seconds", "0")
    assert {(each.outcome, each.seen) for each in said.values()} == {("not checked", "no time was left")}


UNRULY = """
import dataclasses, os, time
from gpu.beliefs import __main__ as beliefs
from gpu.beliefs.table import Experiment
from gpu.figures import judge

hangs = Experiment("hangs", "", lambda gpu: time.sleep(99), {}, False)
judge(beliefs.check(hangs, dataclasses.replace(beliefs.ON_A_STAND_IN, process=0.1)))
runs = {"dies": lambda gpu: os.kill(os.getpid(), 9), "raises": lambda gpu: 1 / 0, "is_well": lambda gpu: None}
beliefs.EXPERIMENTS = [Experiment(name, "", run, {}, False) for name, run in runs.items()]
beliefs.main([])
"""


def test_the_others_go_on_when_an_experiment_hangs_dies_or_raises():
    assert {name: (each.outcome, each.seen) for name, each in judged("-c", UNRULY, code=1).items()} == {
        "hangs": ("false", "its process was not done after 0.1 s"),
        "dies": ("false", "its process died of SIGKILL"),
        "raises": ("not checked", "the experiment raised ZeroDivisionError: division by zero"),
        "is_well": ("holds", ""),
    }


def test_a_false_belief_stands_at_the_top_and_later_steps_run(tmp_path, monkeypatch):
    def step(name: str, *words: str) -> Step:
        return Step(name, lambda place: [place.python, *words], 60)

    chosen = ["lazy_loading", "contexts", "host_address", "thread_device"]
    monkeypatch.setattr(gpu.run, "BELIEFS", step("beliefs", "-m", "gpu.beliefs", "--glance", "20", *chosen))
    monkeypatch.setattr(gpu.run, "BELIEFS_BY_MPS", step("beliefs under MPS", "-c", ""))
    monkeypatch.setattr(gpu.run, "MEET", step("device", "-c", ""))
    monkeypatch.setattr(gpu.run, "STEPS", [])
    monkeypatch.setenv("STAND_IN_LAZY", "0")
    monkeypatch.setenv("STAND_IN_DEVICES", "1")
    given = ["--stand-in", "--python", sys.executable, "--results", str(tmp_path)]
    gpu.run.Run(parse_arguments(given)).go(time.monotonic() + 200)
    document = json.loads(next(tmp_path.glob("*.json")).read_text())
    assert [(each["step"], each["state"]) for each in document["steps"]] == [
        ("beliefs", "done"),
        ("beliefs under MPS", "done"),
        ("device", "done"),
    ]
    assert [each["name"] for each in document["false_beliefs"]] == ["lazy_loading"]
    assert {each["name"] for each in document["beliefs"]} == set(chosen)
    _, counts, false, *_, properties, others = next(tmp_path.glob("*.md")).read_text().split("\n\n")
    assert counts == "Beliefs about CUDA: **1 false**, 1 hold, 1 not checked."
    assert false.endswith("first launch waits for the kernels that run. | it ran beside another kernel |")
    assert properties.endswith("| yes | `STAND_IN_OTHER_ADDRESS=0` |")
    assert "| not checked: one GPU only |" in others


def test_the_kernels_are_compiled_for_the_architectures_of_wheels():
    assert set(re.findall(r"\bsm_\d\d+", (ROOT / "cmake" / "PycollCuda.cmake").read_text())) == set(kernels.CODES)


ON_A_GPU = """
import cuda_stand_in
cuda_stand_in.has_gpu = lambda: True
from gpu.beliefs import __main__ as beliefs, kernels, table
finds = table.Experiment("finds", "", lambda gpu: table.want(kernels.kernel("wait"), "no kernel"), {}, False)
beliefs.EXPERIMENTS.append(finds)
beliefs.main(["finds", "stream_order"])
"""


@pytest.mark.skipif(not runtime.real_library(), reason="no libcudart.so")
def test_the_kernels_load_into_nvidias_runtime_which_then_misses_its_gpu():
    said = judged("-c", ON_A_GPU)
    assert (said["finds"].outcome, said["stream_order"].outcome) == ("holds", "not checked"), said
    assert re.search("InsufficientDriver|NoDevice", said["stream_order"].seen)

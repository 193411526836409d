"""The steps of `make gpu`: each says its figures at once, and one that hangs, crashes or talks nonsense is named."""

import json
import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import cuda_stand_in
import gpu.__main__
import gpu.run
import gpu.steps
import pytest
from cuda_stand_in import runtime
from gpu import process, sanitizer
from gpu.__main__ import parse as parse_arguments
from gpu.figures import Figure, fail, parse
from gpu.mps import Mps
from gpu.report import KEPT, STAND_IN, Outcome, Report
from gpu.steps import Step
from support.launch import check_command, run_command

ROOT = Path(__file__).resolve().parents[2]
SAY = "import os, sys, time; say = lambda line: print(line, file=open(os.environ['GPU_FIGURES'], 'a'), flush=True)\n"
COPY = """say('{"figure": {"what": "copy", "value": 3, "unit": "GB/s"}}')\n"""


def run(code: str, folder: Path, seconds: float = 20) -> Outcome:
    outcome = Outcome("step")
    command = [sys.executable, "-c", SAY + code]
    process.run(outcome, command, {}, seconds, folder / "log", lambda facts: None)
    return outcome


@pytest.mark.parametrize(
    ("code", "state", "why"),
    [
        (COPY, "done", ""),
        (COPY + "os.kill(os.getpid(), 11)", "failed", "it died of SIGSEGV"),
        (COPY + "raise MemoryError('of the GPU')", "failed", "it returned 1: MemoryError: of the GPU"),
        (COPY + "time.sleep(3600)", "failed", "it was not done after 60 s"),
        (COPY + "say('Segmentation fault')", "failed", "it wrote what is no figure: 'Segmentation fault'"),
        (COPY + 'say(\'{"figure": {"what": 3}}\')', "failed", "it wrote what is no figure"),
        (COPY + "open(os.environ['GPU_FIGURES'], 'a').write('{\"fig')", "failed", "in the middle of a line"),
        (COPY + 'say(\'{"skipped": "no torch"}\')', "skipped", "no torch"),
    ],
)
def test_how_a_step_ends_is_said_and_its_figures_are_kept(tmp_path, monkeypatch, code, state, why):
    outcome = Outcome("step")
    if "sleep" in code:  # Its time is up once it has said its figure.
        clock = SimpleNamespace(monotonic=lambda: time.monotonic() + 60 * len(outcome.figures), sleep=time.sleep)
        monkeypatch.setattr(process, "time", clock)
    process.run(outcome, [sys.executable, "-c", SAY + code], {}, 60, tmp_path / "log", lambda facts: None)
    assert (outcome.state, outcome.figures) == (state, [Figure("copy", 3.0, "GB/s")])
    assert why in outcome.why


def test_processes_that_a_step_leaves_in_sessions_of_their_own_are_ended(tmp_path):
    child = tmp_path / "child"
    code = f"""
import subprocess
left = subprocess.Popen(["sleep", "60"], start_new_session=True)
open({str(child)!r}, "w").write(str(left.pid))
"""
    assert run(code, tmp_path).state == "done"
    deadline = time.monotonic() + 30
    while Path("/proc", child.read_text(), "environ").exists() and time.monotonic() < deadline:
        state = Path("/proc", child.read_text(), "stat").read_text().rpartition(")")[2].split()[0]
        if state == "Z":  # its parent is gone, and nobody here asks for it
            break
        time.sleep(0.05)
    assert time.monotonic() < deadline


def test_the_others_go_on_when_a_step_hangs_or_dies(tmp_path, monkeypatch):
    def step(name: str, code: str, seconds: float = 60) -> Step:
        return Step(name, lambda place: [place.python, "-c", SAY + code], seconds)

    bad = [step("hangs", "time.sleep(99)", 0.2), step("dies", "os.abort()"), step("babbles", "say(7)")]
    monkeypatch.setattr(gpu.run, "STEPS", [*bad, step("is well", COPY)])
    monkeypatch.setattr(gpu.run, "MEET", step("device", ""))
    monkeypatch.setattr(gpu.run.Run, "_check_beliefs", lambda *_: None)
    given = ["--stand-in", "--python", sys.executable, "--results", str(tmp_path)]
    made = gpu.run.Run(parse_arguments(given))
    made.go(time.monotonic() + 60)
    states = {each["step"]: each["state"] for each in json.loads(next(tmp_path.glob("*.json")).read_text())["steps"]}
    assert states == {"device": "done", "hangs": "failed", "dies": "failed", "babbles": "failed", "is well": "done"}
    made.go(time.monotonic())
    assert {each.why for each in made.report.outcomes[-5:]} == {"no time was left"}


def test_on_a_gpu_beliefs_come_before_a_build_that_may_fail(tmp_path, monkeypatch):
    def step(name: str, code: str) -> Step:
        return Step(name, lambda place: [place.python, "-c", SAY + code], 60)

    false = {"belief": {"name": "ipc", "says": "It opens.", "outcome": "false", "seen": "it did not"}}
    monkeypatch.setattr(gpu.run, "BELIEFS", step("beliefs", f"say({json.dumps(false)!r})"))
    monkeypatch.setattr(gpu.run, "BUILD", step("build", "sys.exit(1)"))
    monkeypatch.setattr(Mps, "start", lambda self: "there is no nvidia-cuda-mps-control")
    made = gpu.run.Run(parse_arguments(["--results", str(tmp_path)]))
    made.go(time.monotonic() + 200)
    states = [(each.step, each.state) for each in made.report.outcomes]
    assert states == [("beliefs", "done"), ("beliefs under MPS", "skipped"), ("build", "failed")]
    assert "| ipc | It opens. | it did not |" in next(tmp_path.glob("*.md")).read_text()


@pytest.mark.parametrize(("cores", "total", "step"), [(2, 3840, 360), (4, 1920, 180), (16, 480, 90), (64, 480, 90)])
def test_few_cores_get_more_time_and_the_build_gets_all_of_it(tmp_path, monkeypatch, cores, total, step):
    limits = {}

    def pretend(outcome, command, variables, seconds, log, heard):
        outcome.state, limits[outcome.step] = "done", seconds

    monkeypatch.setattr(gpu.steps, "cores", lambda: range(cores))
    monkeypatch.setattr(gpu.run, "run", pretend)
    monkeypatch.setattr(gpu.run, "time", SimpleNamespace(monotonic=lambda: 0))
    monkeypatch.setattr(Mps, "start", lambda self: "there is no nvidia-cuda-mps-control")
    arguments = parse_arguments(["--results", str(tmp_path), "--steps", "kernels"])
    gpu.run.Run(arguments).go(arguments.seconds)
    assert (limits["build"], limits["kernels"]) == (total, step)


def report(folder: Path, device: str = "NVIDIA H200") -> Report:
    return Report(folder / "2026-01-01-gpu", {"device": device, "commit": "abc"}, {})


def test_the_table_compares_figures_with_targets(tmp_path):
    made = report(tmp_path)
    figures = [
        Figure("sum of 2 arrays", 4000, "GB/s", 0.91, "copy", "reduce"),
        Figure("int8 encode", 3000, "GB/s", 0.7, "copy", "quantize"),
        Figure("allreduce, 8 KiB", 9.5, "µs", target="one-shot"),
    ]
    left_out = {"torch + NCCL": "it needs a GPU a rank"}
    made.outcomes = [
        Outcome("kernels", "done", figures=figures, left_out=left_out),
        Outcome("tests", "failed", "it hung"),
    ]
    made.save()
    table = (tmp_path / "2026-01-01-gpu.md").read_text()
    assert "| kernels | sum of 2 arrays | 4,000 GB/s | 0.91 × copy | ≥ 90 % of copy bandwidth | yes |" in table
    assert "| 0.7 × copy | ≥ 85 % of copy bandwidth | **no** |" in table
    assert "| allreduce, 8 KiB | 9.5 µs |  | ≤ 10 µs | yes |" in table
    assert "| torch + NCCL | skipped: it needs a GPU a rank |" in table
    assert "| tests |  | failed: it hung |" in table
    assert "|  | staging of 64 MiB | unmeasured |  | ≥ 85 % of its slowest stage |" in table
    results = json.loads((tmp_path / "2026-01-01-gpu.json").read_text())["results"]
    assert [each["reached"] for each in results] == [True, False, True]


def test_figures_of_a_stand_in_are_not_kept_among_those_of_gpus(tmp_path):
    with pytest.raises(ValueError, match="for figures of real GPUs"):
        report(KEPT, STAND_IN)
    assert report(KEPT).path.parent == KEPT  # which is not written by this
    report(tmp_path, STAND_IN).save()
    for kept in KEPT.glob("*-gpu.json"):
        assert json.loads(kept.read_text())["environment"]["device"] != STAND_IN


@pytest.mark.parametrize(
    ("said", "code", "why"),
    [
        ("========= ERROR SUMMARY: 0 errors", 0, ""),
        (
            "========= Invalid __global__ read\n========= ERROR SUMMARY: 2 errors",
            86,
            "2 errors; Invalid",
        ),
        ("========= RACECHECK SUMMARY: 1 hazard displayed (1 error, 0 warnings)", 86, "1 errors"),
        ("========= RACECHECK SUMMARY: 2 hazards displayed (0 errors, 2 warnings)", 0, ""),
        ("========= ERROR SUMMARY: 0 errors", 1, "but the tests returned 1"),
        ("Device not supported", 1, "gave no summary and returned 1: Device not supported"),
    ],
)
def test_what_compute_sanitizer_says(capsys, said, code, why):
    if why:
        with pytest.raises(SystemExit):
            sanitizer.judge("memcheck", said, code)
    else:
        sanitizer.judge("memcheck", said, code)
    kind, content = parse(capsys.readouterr().out.splitlines()[-1])
    assert (kind, why in str(content)) == ("failed" if why else "figure", True)


CONTROL = """#!/bin/sh
here=$CUDA_MPS_PIPE_DIRECTORY
if [ "$1" = -f ]; then touch "$here/control"; while [ ! -e "$here/quit" ]; do sleep 0.05; done
else read word rest; touch "$here/$word"; fi
"""


def test_ranks_share_a_gpu_by_a_service_that_ends_with_the_run(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    control, mps = tmp_path / "nvidia-cuda-mps-control", Mps()
    control.write_text("#!/bin/sh\nexit 1\n")
    control.chmod(0o755)
    assert mps.start() == "nvidia-cuda-mps-control did not begin" and not mps.variables
    control.write_text(CONTROL)
    assert mps.start() == ""
    folder = Path(mps.variables["CUDA_MPS_PIPE_DIRECTORY"])
    assert folder.exists()
    mps.stop()
    assert not folder.exists() and not mps.variables


ON_A_GPU = """
import cuda_stand_in
cuda_stand_in.has_gpu = lambda: True
import numpy as np
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray
for name in ("cudaMallocAsync", "cudaFreeAsync", "cudaMemcpyAsync", "cudaEventElapsedTime", "cudaPointerGetAttributes"):
    getattr(runtime.library(), name)
DeviceArray(np.ones(3))
"""


@pytest.mark.skipif(not runtime.real_library(), reason="no libcudart.so")
@pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="there is a GPU")
def test_on_a_gpu_arrays_are_of_nvidias_runtime():
    env = os.environ | {"PYTHONPATH": str(ROOT / "tests")}
    ended = run_command([sys.executable, "-c", ON_A_GPU], env=env)
    assert "CudaError: cudaGetDevice: cudaErrorInsufficientDriver" in ended.stderr or "NoDevice" in ended.stderr, ended


@pytest.mark.campaign
@pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())
def test_all_steps_on_a_stand_in(tmp_path):
    command = [sys.executable, ROOT / "bench" / "gpu", "--stand-in", "--python", sys.executable, "--results", tmp_path]
    check_command(command, 500)
    document = json.loads(next(tmp_path.glob("*-gpu.json")).read_text())
    assert document["environment"]["device"] == STAND_IN
    states = {each["step"]: each["state"] for each in document["steps"]}
    assert {step for step, state in states.items() if state != "done"} == {"memcheck", "racecheck"}, states
    assert list(states)[:3] == ["beliefs", "beliefs under MPS", "device"] and document["beliefs"]
    assert {each["reached"] for each in document["results"]} == {None}
    assert {each["target"] for each in document["results"]} >= {"reduce", "quantize", "one-shot", "two-shot", "staging"}


def test_without_a_gpu_nothing_is_measured():
    if cuda_stand_in.has_gpu():
        pytest.skip("there is a GPU")
    ended = run_command([sys.executable, ROOT / "bench" / "gpu"])
    assert ended.returncode == 1 and "there is no NVIDIA GPU here" in ended.stderr


@pytest.mark.parametrize(
    ("gpus", "nvcc", "why"),
    [
        ("Tesla P100-PCIE-16GB, 6.0", "12.5", "the Tesla P100-PCIE-16GB has compute capability 6.0, but"),
        ("Tesla V100, 7.0", "13.0", "need 7.5 or more with nvcc 13"),
        ("Tesla V100, 7.0", "12.5", ""),
        ("Tesla T4, 7.5\nTesla T4, 7.5", "13.0", ""),
        ("Field compute_cap is not valid", "13.0", ""),
    ],
)
def test_an_unsupported_gpu_gets_one_sentence_before_any_step(tmp_path, monkeypatch, gpus, nvcc, why):
    for name, said in ("nvidia-smi", gpus), ("nvcc", f"Cuda compilation tools, release {nvcc}, V{nvcc}.82"):
        (tmp_path / name).write_text(f"#!/bin/sh\necho '{said}'\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(sys, "argv", ["gpu"])
    monkeypatch.setattr(cuda_stand_in, "has_gpu", lambda: True)
    monkeypatch.setattr(gpu.__main__, "exit_on_sigterm", lambda: sys.exit("the steps begin"))
    with pytest.raises(SystemExit, match=why or "the steps begin"):
        gpu.__main__.main()


needs_mock_torch = pytest.mark.skipif(
    bool(cuda_stand_in.why_not()) or not cuda_stand_in.TENSORS.exists(), reason="wants the mock's torch"
)


@pytest.mark.slow
@needs_mock_torch
def test_kernels_and_allreduces_over_mpi_have_figures_for_their_targets(tmp_path):
    options = ["--stand-in", "--python", sys.executable, "--results", tmp_path, "--steps", "kernels,2 ranks over MPI"]
    check_command([sys.executable, ROOT / "bench" / "gpu", *options], 400)
    targets = {each["target"] for each in json.loads(next(tmp_path.glob("*-gpu.json")).read_text())["results"]}
    assert targets == {
        "",
        "reduce",
        "quantize",
        "top-k",
        "torch.topk",
        "compiled",
        "mpi4py, dense",
        "mpi4py, compressed",
    }


WRONG_ON_THE_CPU = """
import numpy as np
from gpu import kernels
encode = kernels.encode
kernels.encode = lambda x, *rest, **named: encode(2 * x if isinstance(x, np.ndarray) else x, *rest, **named)
kernels.main()
"""


@pytest.mark.slow
@needs_mock_torch
def test_a_kernel_that_differs_from_the_cpu_is_not_timed():
    env = os.environ | cuda_stand_in.environment({"seed": 0})
    env["PYTHONPATH"] += f"{os.pathsep}{ROOT / 'bench'}"
    ended = run_command([sys.executable, "-c", WRONG_ON_THE_CPU, "--tiny", "--cases", "int8", "reduce"], 200, env=env)
    assert ended.returncode == 1 and "int8: its wire is not the CPU's" in ended.stdout, ended
    assert "int8 encode" not in ended.stdout and "sum of 2 arrays" in ended.stdout


def test_a_step_fails_with_its_own_words(capsys):
    with pytest.raises(SystemExit):
        fail("3 of 80 tests failed")
    assert parse(capsys.readouterr().out) == ("failed", "3 of 80 tests failed")

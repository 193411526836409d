"""examples/language_model.py and bench/run.py language_model, for a few steps, and what the stored results show."""

import inspect
import json
import re
import sys
from pathlib import Path

import pytest
from support.launch import check_command, run_command, run_ranks

pytest.importorskip("torch")
pytest.importorskip("matplotlib")
ROOT = Path(__file__).resolve().parents[2]

import harness  # noqa: E402, F401 (It makes the examples importable.)

# isort: split
from gpt import text  # noqa: E402
from harness.hosts import missing  # noqa: E402
from training.language.report import Report, seconds_to  # noqa: E402

import pycoll  # noqa: E402
from pycoll.cli.advise import evidence  # noqa: E402
from pycoll.training.gradients.auto.candidates import EXTRA_STEPS  # noqa: E402

STORED = ROOT / "bench/results/language-model.json"


def test_a_text_has_two_parts_that_share_nothing(tmp_path):
    for number in range(20):
        (tmp_path / f"{number:02}.TXT").write_bytes(bytes([number]) * 1000)
    (tmp_path / "picture.png").write_bytes(b"\xff" * 1000)
    found = text.read(tmp_path)
    assert set(found.held_out) == {0, 10} and set(found.train) == set(range(20)) - {0, 10}
    (tmp_path / "one").write_bytes(b"a" * 18_000 + b"b" * 2000)
    found = text.read(tmp_path / "one")
    assert (found.train.tobytes(), found.held_out.tobytes()) == (b"a" * 18_000, b"b" * 2000)
    with pytest.raises(ValueError, match=r"wanted at least 10000 bytes .* got 1000$"):
        text.read(tmp_path / "00.TXT")


@pytest.mark.slow
def test_the_example_learns_and_sends_less(tmp_path):
    small = ["--width", "32", "--layers", "1", "--context", "16", "--steps", "32", "--every", "16", "--held-out", "16"]
    done = run_ranks(
        ROOT / "examples/language_model.py", 2, "shm", [*small, "--plot", f"{tmp_path}/a.png"], timeout=150
    )
    assert done.ok and (tmp_path / "a.png").exists(), done
    rows = {row[0]: row[1:] for row in re.findall(r"^(\w+) +([\d.]+) +\S+% +\S+ +([\d.]+) ", done.stdout, re.MULTILINE)}
    assert all(float(loss) < 4.5 for loss, _ in rows.values()), done.stdout  # from ln 256 = 5.55
    assert float(rows["dense"][1]) == 1 and float(rows["int8"][1]) > 3 and float(rows["sparseloco"][1]) > 100


@pytest.mark.campaign
@pytest.mark.skipif(bool(missing()), reason="needs hosts")
def test_the_benchmark_runs_a_method_of_each_kind(tmp_path):
    command = [sys.executable, ROOT / "bench" / "run.py", "language_model", "--quick", "--json", tmp_path / "out.json"]
    check_command(command, 400)
    runs = json.loads((tmp_path / "out.json").read_text())["runs"]
    assert [run["method"] for run in runs] == ["dense", "sparseloco", "gloo-powersgd", "fsdp-codecs"]
    for run in runs:
        assert run["loss"][1] < run["loss"][0] < 5.5 and run["carried"][1] > (run["sent"][1] or 0), run


@pytest.mark.campaign
@pytest.mark.skipif(bool(missing()), reason="needs hosts")
def test_the_benchmark_of_sites_finds_half_of_the_state_and_the_same_bits():
    command = [sys.executable, ROOT / "bench" / "run.py", "sites", "--steps=8", "--layers=1", "--held-out=8"]
    done = run_command(command, 400)
    assert len(re.findall(r"met +sparseloco: a (rank's share|resumed run)", done.stdout)) == 2, done


def test_the_time_to_a_loss_lies_between_two_evaluations():
    curve = [10, 20, 30], [4.0, 3.0, 2.0]
    assert [seconds_to(goal, *curve) for goal in (5.0, 2.75, 2.0, 1.9)] == [10, 22.5, 30, float("inf")]


def test_the_recipe_of_advise_is_the_default():
    defaults = inspect.signature(pycoll.SparseLoCo).parameters
    assert {name: defaults[name].default for name in evidence.RECIPE} == evidence.RECIPE


def test_what_advise_says_of_adamw_is_what_was_measured():
    report = Report(json.loads(STORED.read_text())["runs"])
    for result in evidence.LANGUAGE_MODEL.results:
        if result.settings == evidence.RECIPE or result.name in EXTRA_STEPS:
            continue  # Its figures are from the training suite.
        words = [f"{name}={value}" for name, value in result.settings.items()]
        name = result.name if result.method == evidence.EVERY_STEP else " ".join([result.method.lower(), *words])
        runs = report.find(name)
        assert result.ratio == pytest.approx(report.fewer(runs[0]), rel=0.02), name
        assert result.price == round(100 * sum(map(report.price, runs)) / len(runs), 1), name

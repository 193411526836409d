"""bench/run.py training_suite for a few steps, and what its stored results show."""

import json
import sys
from dataclasses import replace

import pytest
from support.launch import check_command

pytest.importorskip("torch")

from harness import BENCH
from harness.hosts import missing
from harness.targets import Targets
from training.suite import data
from training.suite.report import DEFAULT, SHORT_ROUNDS, Report
from training.suite.tasks import ORDINARY_TASKS as TASKS
from training.suite.tasks import SCALED

from pycoll.cli.advise import evidence
from pycoll.training.gradients.auto.candidates import (
    EXTRA_STEPS,
    FACTORED,
    FINE_TUNING_EXTRA_STEPS,
    HOST_FACTORS,
    MUON_EXTRA_STEPS,
)

STORED = BENCH / "results/training-suite.json"


@pytest.mark.slow
@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
def test_runs_learn_and_count_headers(tmp_path):
    options = ["--tasks", "gpt", "--methods", "dense", DEFAULT, "--seeds", "0", "--steps", "16"]
    command = [sys.executable, BENCH / "run.py", "training_suite", *options, "--json", tmp_path / "runs.json"]
    check_command(command, 300)
    dense, sparse = json.loads((tmp_path / "runs.json").read_text())["runs"]
    assert max(dense["loss"], sparse["loss"]) < 5.4  # An untrained model has ln 256, which is 5.55.
    assert sparse["payload_bytes"] < min(sparse["bytes"], dense["payload_bytes"] / 100)


@pytest.mark.parametrize(("task", "missed"), [("cnn", 1), ("cnn-non-iid", 0), ("words", 1), ("words-non-iid", 0)])
def test_non_iid_tasks_have_twice_the_tolerance(task, missed, capsys):
    dense = {"task": task, "seed": 0, "method": "dense", "loss": 1.0, "accuracy": 90.0, "bytes": 100}
    Report([dense, dense | {"method": SHORT_ROUNDS, "loss": 1.03, "accuracy": 88.5, "bytes": 1}]).check(Targets())
    assert capsys.readouterr().out.count("MISSED") == missed


@pytest.mark.parametrize(("loss", "seconds", "missed"), [(0.99, 7, 0), (1.01, 7, 1), (0.99, 9, 1)])
def test_a_longer_run_must_reach_the_dense_loss_before_two_bits_could(loss, seconds, missed, capsys):
    dense = {"task": "width-256", "seed": 0, "method": "dense", "loss": 1.0, "bytes": 16e7}
    longer = {"method": "longer codec=auto rate=10mbit", "loss": loss, "seconds": seconds}
    Report([dense, dense | {"method": "dense codec=elias:2", "bytes": 1e7}, dense | longer]).check(Targets())
    assert capsys.readouterr().out.count("MISSED") == missed


@pytest.mark.quick
def test_auto_counts_the_further_steps_that_were_measured():
    report = Report(json.loads(STORED.read_text())["runs"])
    for codec, extra in list(EXTRA_STEPS.items())[1:]:
        mean = sum(report.extra_steps(task, f"dense codec={codec}") for task in TASKS) / len(TASKS)
        assert max(round(mean), 0) / 100 == extra  # Only noise lets a codec need fewer steps than exact gradients.
        assert max(round(report.extra_steps("muon", f"dense codec={codec}")), 0) / 100 == MUON_EXTRA_STEPS[codec]


def test_auto_counts_factors_as_was_measured():
    report = Report(json.loads((BENCH / "results/few-bits.json").read_text())["runs"])
    for codec in list(FACTORED)[1:]:
        found = [round(report.extra_steps(task, f"dense codec={codec}")) / 100 for task in ("transformer/2", "minilm")]
        assert found == [FACTORED[codec], FINE_TUNING_EXTRA_STEPS[codec]]


def test_auto_counts_the_hosts_as_was_measured():
    report = Report(json.loads((BENCH / "results/ranks.json").read_text())["runs"])

    def extra(ranks):
        return sum(report.extra_steps(f"{task}/{ranks}", "dense codec=elias:2") for task in SCALED)

    assert all(HOST_FACTORS[hosts] == round(extra(hosts) / extra(2), 1) for hosts in (8, 32))


@pytest.mark.parametrize("task", SCALED)
def test_a_step_has_the_same_examples_on_any_number_of_ranks(task):
    def rows(ranks):
        split = replace(SCALED[task], ranks=ranks, data=data.sines)
        return sorted(row for rank in range(ranks) for row in split.batches(rank, 0)[5].tolist())

    assert rows(2) == rows(32) and len(rows(2)) == SCALED[task].batch


@pytest.mark.parametrize("codec", list(EXTRA_STEPS)[1:])
def test_what_advise_says_of_quantizers_is_what_was_measured(codec):
    runs, method = json.loads(STORED.read_text())["runs"], f"dense codec={codec}"
    report, language, classifier = (
        Report(runs),
        evidence.LANGUAGE_MODEL.result(codec),
        evidence.CLASSIFIER.result(codec),
    )
    assert language.ratio == round(report.ratio("gpt", method), 1)
    assert language.price == round(report.loss("gpt", method), 1)
    assert classifier.ratio == round(report.ratio("cnn", method), 1)
    dense = next(run["accuracy"] for run in runs if (run["task"], run["method"]) == ("cnn", "dense"))
    assert classifier.price == round(-100 * report.accuracy("cnn", method) / dense, 1)


def test_what_advise_says_of_sparseloco_is_what_was_measured():
    report = Report(json.loads(STORED.read_text())["runs"])
    (result,) = [each for each in evidence.LANGUAGE_MODEL.results if each.settings == evidence.RECIPE]
    assert (result.ratio, result.price) == (round(report.ratio("gpt", DEFAULT)), round(report.loss("gpt", DEFAULT), 1))
    loss = max(report.loss(name, DEFAULT) for name, task in TASKS.items() if not task.classifies)
    points = max(-report.accuracy(name, DEFAULT) for name, task in TASKS.items() if task.classifies)
    assert f"{loss:.1f} %" in result.caveat and f"{points:.1f} points" in result.caveat


@pytest.mark.parametrize(("loss", "steps"), [(1.0, 0), (1.1, 100 / 0.7 - 100), (1.21, 100 / 0.49 - 100)])
def test_extra_steps_follow_the_shorter_dense_run(loss, steps):
    dense = {"task": "gpt", "seed": 0, "method": "dense", "loss": 1.0}
    report = Report([dense, dense | {"method": "shorter", "loss": 1.1}, dense | {"method": "codec", "loss": loss}])
    assert report.extra_steps("gpt", "codec") == pytest.approx(steps)

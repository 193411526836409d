"""bench/run.py gpt2: the figures that it derives from runs, and all its parts with a tiny model on the CPU."""

import json
import sys

import pytest

pytest.importorskip("torch")

from harness import BENCH
from harness.hosts import missing

# isort: split
from gpu.gpt2 import summary
from gpu.gpt2.methods import same_rank
from gpu.gpt2.train import Plan
from gpu.targets import TARGETS
from support.launch import check_command, run_command

needs_hosts = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
COMMAND = [sys.executable, BENCH / "run.py", "gpt2", "--tiny", "--batch", "2", "--steps", "10", "--links", "1gbit"]


def run_of(part, method, curve=((0, 9), (10, 5)), link="none", **result):
    return {"part": part, "method": method, "link": link, "curve": curve, "replicas_differ_by": 0, **result}


def test_the_model_is_gpt2_small():
    plan = Plan("", vocabulary=50257)
    assert sum(each.numel() for each in plan.make_model("meta").parameters()) == 124_439_808
    assert same_rank(plan) == 52  # between 32 for the squares and 63 for the embedding


def test_costs_leave_out_the_first_round_and_count_each_synchronization():
    rounds = {
        "silent": [0.05] * 8,
        "sparseloco": [0.05] * 7 + [0.066],
        "lowrank:0.25": [0.06] * 8,
        "powersgd:4": [0.051] * 8,
        "powersgd:50": [0.09] * 8,
        "powersgd:50,one-bucket": [0.08] * 8,
    }
    runs = [run_of("cost", method, seconds=[1] * 8 + steps * 2) for method, steps in rounds.items()]
    figures = {each.target: each for each in summary.figures(runs, "cost", 50)}
    assert [figures[name].value for name in ("step", "lowrank", "powersgd")] == pytest.approx([2, 10, 30])
    assert [TARGETS[name].is_reached(figures[name]) for name in ("step", "lowrank", "powersgd")] == [True, False, True]


def test_auto_is_compared_with_the_fastest_peer_that_reaches_the_loss():
    runs = [
        run_of("loss", "nccl", step_seconds={"1gbit": 4, "10gbit": 0.5}),
        run_of("loss", "powersgd:4", [(0, 9), (20, 6)], step_seconds={"1gbit": 0.1, "10gbit": 0.1}),
        run_of("loss", "powersgd:16,one-bucket", [(0, 9), (10, 6), (20, 4)], step_seconds={"1gbit": 2, "10gbit": 1}),
        run_of("loss", "powersgd:16", [(0, 9), (4, 8)], step_seconds={"1gbit": 1, "10gbit": 1}),
        run_of("loss", "auto", [(0, 9), (10, 6), (20, 1)], "1gbit", seconds=[5] + [0.5] * 19),
        run_of("loss", "auto", [(0, 9), (20, 5.1)], "10gbit", seconds=[0.01] * 20),
    ]
    figures = list(summary.figures(runs, "loss", 50))
    slow, fast = (next(each for each in figures if each.target == name) for name in ("1 Gbit/s", "10 Gbit/s"))
    assert (slow.value, slow.share) == pytest.approx((5 + 11 * 0.5, (2 * 4 + 13 * 1) / 10.5))
    assert "not reached" in fast.what and not TARGETS[fast.target].is_reached(fast)
    assert any(each.what.startswith("1gbit, powersgd:4: not reached") for each in figures)


@pytest.mark.parametrize(
    ("result", "why"),
    [
        ({"curve": [(0, 9), (10, float("nan"))]}, "loss went from 9.000 to nan"),
        ({"replicas_differ_by": 1e-3}, "replicas differ by 0.001"),
        ({"failed": "exit status 1"}, "exit status 1"),
    ],
)
def test_a_wrong_run_gives_no_figure(result, why):
    runs = [run_of("cost", method, seconds=[1] * 16) for method in ("silent", "int8")]
    runs[1] |= result
    assert why in summary.why_wrong(runs[1])
    assert not any("int8" in each.what for each in summary.figures(runs, "cost", 50))


@pytest.mark.slow
@needs_hosts
def test_a_failure_spares_the_other_runs_and_a_later_part_joins_the_file(tmp_path):
    file, methods = tmp_path / "gpt2.json", ["nonsense", "powersgd:7,one-bucket", "lowrank:0.25", "sparseloco"]
    ended = run_command([*COMMAND, "--json", file, "--cost", *methods], 250)
    assert ended.returncode == 1 and '"failed": "cost, nonsense' in ended.stdout, ended
    check_command([*COMMAND, "--json", file, "--loss", "bf16", "auto"], 250)
    document = json.loads(file.read_text())
    runs = {run["method"]: run for run in document["runs"]}
    assert [method for method, run in runs.items() if summary.why_wrong(run)] == ["nonsense"]
    assert {each["target"] for each in document["results"]} == {"", "step", "lowrank", "powersgd", "1 Gbit/s"}
    assert runs["silent"]["replicas_differ_by"] > summary.MOST_DIFFERENCE
    assert runs["silent"]["sent_bytes"] < runs["lowrank:0.25"]["sent_bytes"] < runs["nccl"]["sent_bytes"] / 4
    assert 'codec="auto" trains with' in "".join(runs["auto"]["log"])


@pytest.mark.slow
@needs_hosts
def test_auto_adds_no_graph_break(tmp_path):
    check_command([*COMMAND, "--json", tmp_path / "gpt2.json", "--graph-breaks"], 400)
    results = json.loads((tmp_path / "gpt2.json").read_text())["results"]
    assert [each["value"] for each in results if each["target"] == "graph breaks"] == [0]

"""bench/slow_link.py --model: how runs become times, and a whole measurement of a tiny model."""

import json
import math
import sys

import pytest
from harness import BENCH
from harness.hosts import missing
from support.launch import run_command
from training.finetune import steps
from training.finetune.results import Results


def run(method, rate, seconds, losses=(), seed=0):
    return {"method": method, "rate": rate, "seed": seed, "seconds": seconds, "losses": list(losses), "bytes": 0}


RESULTS = Results(
    [
        run("gloo", "1gbit", [2] * 8, [(4, 3.0), (8, 2.0)]),
        run("gloo", "100mbit", [30, 20, 10, 15, 94]),
        run("fp16", "1gbit", [1.9] * 8, [(4, 3.0), (8, 2.0)]),
        run("fp16", "100mbit", [6] * 5),
        run("powersgd:4", "1gbit", [1] * 12, [(4, 3.0), (8, 2.5), (12, 2.1)]),
        run("powersgd:16", "1gbit", [1.1] * 12, [(4, 3.0), (8, 2.4), (12, 2.0)]),
        run("powersgd:16", "100mbit", [20, 20, 2, 2, 2]),
        run("auto", "100mbit", [20] + [3] * 11, [(4, 3.0), (8, 2.1), (12, 1.7)]),
        run("auto", "1gbit", [1.5] * 8, [(4, 3.0), (8, 2.0)]),
        run("alone", "none", [1] * 12, [(4, 3.0), (8, 2.2), (12, 1.8)]),
    ]
)


@pytest.mark.parametrize(
    ("method", "rate", "seconds"),
    [
        ("gloo", "1gbit", 16),
        ("gloo", "100mbit", 169 + 3 * 10),  # The measured steps count as they were, and the others as the fastest.
        ("auto", "100mbit", 20 + 8 * 3),
        ("auto", "1gbit", 12),
        ("powersgd:4", "1gbit", math.inf),
        ("powersgd:16", "100mbit", 40 + 10 * 2),
        ("alone", "100mbit", 10),
    ],
)
def test_seconds_to_the_dense_loss(method, rate, seconds):
    assert RESULTS.seconds(method, rate) == [pytest.approx(seconds)]


def test_a_busy_machine_counts_against_pycoll_but_not_against_a_peer():
    busy = [run(method, "1gbit", [4] * 8, [(4, 3.0), (8, 2.0)], seed=1) for method in ("gloo", "auto")]
    results = Results([*RESULTS.runs, *busy])
    assert (results.seconds("gloo", "1gbit"), results.seconds("auto", "1gbit")) == ([16, 16], [12, 32])


def test_a_peer_that_took_turns_with_pycoll_has_that_clock_and_keeps_its_rank():
    turns = [run(method, "1gbit", [9, 9, 2, 3, 8]) | {"in_turns": True} for method in ("fp16", "powersgd:16", "alone")]
    results = Results([*RESULTS.runs, run("powersgd:64", "1gbit", [2] * 8, [(4, 3.0), (8, 2.0)]), *turns])
    assert (results.seconds("fp16", "1gbit"), results.seconds("alone", "1gbit")) == ([31 + 3 * 3], [31 + 5 * 3])
    assert results.best_power_sgd("1gbit") == "powersgd:16" and results.seconds("alone", "100mbit") == [10]


def test_the_closest_peer_is_the_fastest_distributed_one_at_its_best_rank():
    assert [RESULTS.closest_peer(rate) for rate in RESULTS.rates] == ["fp16", "powersgd:16"]


def test_the_gain_and_the_parts_of_a_step_leave_out_the_first_steps():
    alone = [run("alone", "none", [9, 9, 2, 2, 3])]
    usage = {"cpu_seconds": [(5, 5), (5, 5), (2.1, 0.2), (2.0, 0.1), (2.2, 0.3)], "peak_mib": 2500, "bytes": 22e6}
    pair = [run("auto", "100mbit", [20, 20, 2.5, 2.4, 4]) | usage]
    assert steps.table([("100mbit", alone, alone), ("100mbit", pair, alone)]).splitlines()[2:] == [
        "| 100 Mbit/s | one machine | 1.00 | 2.00 |  |  |  | 0 |  |",
        "| 100 Mbit/s | `--codec auto` | 1.60 | 2.50 | 2.10 | 0.20 | 0.20 | 22 | 2,500 |",
    ]


@pytest.mark.campaign
@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
def test_a_tiny_model_is_measured_and_resumed(tmp_path):
    transformers = pytest.importorskip("transformers")
    words = {"<|endoftext|>": 0, "a": 1, "b": 2, "Ġ": 3}
    transformers.GPT2Tokenizer(vocab=words, merges=[]).save_pretrained(tmp_path)
    config = transformers.GPT2Config(vocab_size=4, n_layer=1, n_embd=64, n_head=2, bos_token_id=0, eos_token_id=0)
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path)
    (text := tmp_path / "text").write_text("aab " * 3000)
    options = ["--model", tmp_path, "--text", text, "--steps", "8", "--seeds", "0", "--rates", "20mbit"]
    options += ["--powersgd-ranks", "4", "--json", tmp_path / "runs.json", "--plot", tmp_path / "plot.png"]
    first, again = (run_command([sys.executable, BENCH / "slow_link.py", *options], 500) for _ in range(2))
    runs = json.loads((tmp_path / "runs.json").read_text())["runs"]
    assert [each["method"] for each in runs if "in_turns" in each] == ["gloo", "fp16", "powersgd:4", "alone", "auto"]
    runs = [each for each in runs if each["losses"]]
    assert [each["method"] for each in runs] == ["gloo", "powersgd:4", "fp16", "auto", "alone"], first
    assert all(each["losses"][-1][1] < each["losses"][0][1] for each in runs)
    assert runs[3]["logged"] and (tmp_path / "plot.png").exists()
    assert first.stdout.endswith(again.stdout) and again.stdout.startswith("| link |"), again

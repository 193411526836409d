"""bench/run.py slow_link --model: how runs become times, and a whole measurement of a tiny model."""

import json
import math
import sys

import pytest
from harness import BENCH
from harness.hosts import missing
from support.launch import run_command
from training.finetune import steps
from training.finetune.results import Results
from training.finetune.runs import runs_of, stored_curves

DENSE = [(4, 3.0), (8, 2.0)]


def run(method, rate, seconds, losses=(), codecs=()):
    logged = [f'codec="auto" trains with codec="{codec}", since' for codec in codecs]
    usage = {"cpu_seconds": [(0.8 * each, 0.1) for each in seconds], "peak_mib": 2500, "bytes": 22e6}
    return {"method": method, "rate": rate, "seed": 0, "seconds": seconds, "losses": losses, "logged": logged} | usage


RESULTS = Results(
    [
        run("gloo", "1gbit", [2, 2, 9], DENSE),
        run("gloo", "100mbit", [10]),
        run("gloo", "20mbit", [50]),
        run("alone", "none", [1], [(4, 3.0), (8, 2.6), (20, 2.0)]),
        run("alone-global", "none", [1.9]),
        *(run("fp16", rate, [pace]) for rate, pace in (("1gbit", 1.6), ("100mbit", 6), ("20mbit", 26))),
        run("powersgd:4", "1gbit", [1], [(4, 3.0), (8, 2.5), (12, 2.1)]),
        run("powersgd:16", "1gbit", [1.1], [(4, 3.0), (8, 2.4), (12, 2.0)]),
        *(run(f"powersgd:{rank}", rate, [2]) for rank in (4, 16) for rate in ("100mbit", "20mbit")),
        run("auto", "1gbit", [1.25], DENSE, ["int4", "elias:3"]),
        run("auto", "100mbit", [1.5], [(4, 3.0), (8, 2.1), (12, 1.7)], ["elias:2"]),
        run("auto", "20mbit", [4], codecs=["elias:2"]),
        run("lowrank:0.5", "1gbit", [1.5], [(8, 2.2), (12, 1.8)]),
        *(run("lowrank:0.5", rate, [1.6]) for rate in ("100mbit", "20mbit")),
    ]
)


@pytest.mark.parametrize(
    ("method", "rate", "seconds"),
    [
        ("gloo", "1gbit", 8 * 2),
        ("gloo", "100mbit", 8 * 10),
        ("fp16", "100mbit", 8 * 6),
        ("auto", "1gbit", 8 * 1.25),
        ("auto", "100mbit", 9 * 1.5),
        ("auto", "20mbit", 9 * 4),  # The curve is that of the same codec, and not that of the fastest link.
        ("powersgd:4", "1gbit", math.inf),
        ("powersgd:16", "100mbit", 12 * 2),
        ("alone", "100mbit", 20),
        ("alone-global", "100mbit", 8 * 1.9),
    ],
)
def test_seconds_to_the_dense_loss(method, rate, seconds):
    assert RESULTS.seconds(method, rate) == pytest.approx(seconds)


def test_a_long_run_counts_as_one_of_the_turns():
    turns = [run("auto", "1gbit", seconds) for seconds in ([1.0], [1.1])]
    assert Results([*RESULTS.runs, *turns]).seconds("auto", "1gbit") == pytest.approx(8 * 1.1)
    assert Results([run("auto", "1gbit", [2.0] * 9), *turns, *RESULTS.runs[:1]]).course("auto", "1gbit", 0).pace == 1.1


def test_each_side_gets_its_fastest_method():
    assert RESULTS.contenders("1gbit") == ["alone-global", "gloo", "fp16", "auto"]
    assert RESULTS.contenders("20mbit") == ["alone-global", "gloo", "powersgd:16", "lowrank:0.5"]


def test_hooks_that_are_nearly_the_fastest_are_close():
    assert RESULTS.close_hooks("1gbit") == ["fp16", "powersgd:16"]
    assert RESULTS.close_hooks("20mbit") == ["powersgd:16"]


def test_auto_wins_a_tie_with_a_named_codec():
    results = Results([*RESULTS.runs, run("elias:3", "1gbit", [1.22], DENSE)])
    assert results.seconds("elias:3", "1gbit") < results.seconds("auto", "1gbit")
    assert results.contenders("1gbit")[-1] == "auto"


def test_a_job_is_divided_among_its_links_without_its_warm_up():
    seconds = [90, 91, 10, 11, 12, 50, 51, 52, 1, 2]
    printed = {"seconds": seconds, "bytes": seconds, "cpu_seconds": [(each, 0) for each in seconds], "losses": DENSE}
    runs = runs_of(printed, "powersgd:4", ["1gbit", "100mbit", "20mbit"], 0)
    found = [(each["rate"], each["seconds"], each["bytes"], each["losses"]) for each in runs]
    assert found == [("1gbit", [1, 2], 1.5, DENSE), ("100mbit", [10, 11, 12], 11, []), ("20mbit", [50, 51, 52], 51, [])]
    assert runs_of(printed, "auto", ["1gbit"], 0)[0]["seconds"] == seconds[4:]


def test_diloco_is_timed_by_the_mean_of_whole_rounds_after_the_first_on_a_link():
    seconds = [90, 91, *[5] * 20, *[1] * 19, 41, *[7] * 20, *[1] * 19, 21, 1, 1, 1]
    printed = {"seconds": seconds, "bytes": seconds, "cpu_seconds": [(each, 0) for each in seconds], "losses": DENSE}
    results = Results([*RESULTS.runs, *runs_of(printed | {"logged": []}, "diloco:20", ["1gbit", "100mbit"], 0)])
    assert [results.seconds("diloco:20", rate) for rate in ("1gbit", "100mbit")] == [8 * 2, 8 * 3]
    assert "diloco:20" in results.contenders("100mbit") and "diloco:20" not in results.contenders("20mbit")
    assert results.table().endswith("| torchft's Streaming DiLoCo | 0.0 | 8 |  | 24 (3.0) | 16 (2.0) |")


@pytest.mark.parametrize(
    ("method", "losses", "codecs", "rate"),
    [
        ("gloo", [(4, 3.001), (6, 9.0)], [], "1gbit"),
        ("gloo", [(4, 3.0), (8, 2.01)], [], None),
        ("gloo", [(4, math.nan)], [], None),
        ("gloo", [(6, 2.5)], [], None),
        ("powersgd:64", [(4, 3.0)], [], None),
        ("auto", [(4, 3.0)], ["elias:2"], "100mbit"),
        ("auto", [(4, 3.0)], ["elias:3"], None),
    ],
)
def test_a_short_run_gets_only_a_curve_that_agrees_with_it(method, losses, codecs, rate):
    found = RESULTS.continuing(run(method, "20mbit", [1], losses, codecs))
    assert (found and found["rate"]) == rate


def test_curves_of_another_training_are_refused():
    file = BENCH / "results" / "readme" / "finetune.json"
    settings = json.loads(file.read_text())["settings"]
    assert all(each["curve_from"] for each in stored_curves(file, settings | {"rates": ["5mbit"]}).runs)
    with pytest.raises(ValueError, match="has curves with --sequences 8, expected 2"):
        stored_curves(file, settings | {"sequences": 2})


def test_the_gain_and_the_parts_of_a_step():
    results = Results([run("alone", "none", [2, 2, 3]), run("auto", "100mbit", [2.5, 2.4, 4])])
    assert steps.table(results).splitlines()[2:] == [
        "|  | one machine | 1.00 | 2.00 | 1.60 | 0.10 | 0.30 | 22 | 2,500 |",
        "| 100 Mbit/s | `--codec auto` | 1.60 | 2.50 | 2.00 | 0.10 | 0.40 | 22 | 2,500 |",
    ]


@pytest.mark.campaign
@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
def test_a_tiny_model_is_measured_resumed_and_timed_anew(tmp_path):
    transformers = pytest.importorskip("transformers")
    words = {"<|endoftext|>": 0, "a": 1, "b": 2, "Ġ": 3}
    transformers.GPT2Tokenizer(vocab=words, merges=[]).save_pretrained(tmp_path)
    config = transformers.GPT2Config(vocab_size=4, n_layer=1, n_embd=64, n_head=2, bos_token_id=0, eos_token_id=0)
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path)
    (text := tmp_path / "text").write_text("aab " * 9000)
    options = [
        "--model",
        tmp_path,
        "--text",
        text,
        "--steps",
        "12",
        "--seeds",
        "0",
        "--rates",
        "2mbit",
        "5mbit",
        "1gbit",
    ]
    options += ["--dense-from", "5mbit", "--powersgd-ranks", "4"]
    options += ["--json", tmp_path / "runs.json", "--plot", tmp_path / "plot.png"]
    first, again = (run_command([sys.executable, BENCH / "run.py", "slow_link", *options], 500) for _ in range(2))
    runs = json.loads((tmp_path / "runs.json").read_text())["runs"]
    results = Results(runs)
    assert results.methods == ["gloo", "alone", "alone-global", "auto", "fp16", "powersgd:4", "diloco:20"], first
    assert all(each["losses"][-1][1] < each["losses"][0][1] for each in runs if each["losses"])
    assert results.methods_at("2mbit") == ["alone", "alone-global", "auto", "powersgd:4"]
    (slow,) = results.timed("gloo", "5mbit")
    assert min(slow["seconds"]) > 0.8 * 8 * slow["bytes"] / 5e6, "the link did not slow down"
    assert results.timed("auto", "5mbit")[0]["logged"] and (tmp_path / "plot.png").exists()
    assert first.stdout.endswith(again.stdout) and again.stdout.startswith("| method |"), again

    stored = json.loads((tmp_path / "runs.json").read_text())
    stored["runs"] = [each for each in runs if each["method"] != "powersgd:4"]
    (tmp_path / "curves.json").write_text(json.dumps(stored))
    options += ["--curves", tmp_path / "curves.json", "--json", tmp_path / "anew.json", "--repeat", "2mbit"]
    ended = run_command([sys.executable, BENCH / "run.py", "slow_link", *options], 500)
    anew = Results(json.loads((tmp_path / "anew.json").read_text())["runs"])
    assert anew.methods == results.methods, ended
    assert [len(anew.timed(method, "2mbit")) for method in ("alone", "auto", "powersgd:4")] == [3, 3, 3]
    for method in ("gloo", "alone"):
        old, new = (each.find(method=method)[0] for each in (results, anew))
        assert new["losses"] == old["losses"] and new["checked"] and new["seconds"] != old["seconds"]
    assert "curve_from" not in anew.find(method="powersgd:4")[0] and anew.losses("powersgd:4", "1gbit", 0)

"""`pycoll advise`: its model by itself, and the command over real ranks and rate-limited links."""

import json
import math
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from support.launch import run_command, run_forked
from support.namespaces import Hosts, missing

import pycoll
import pycoll.cli
from pycoll.cli.advise import evidence, local_methods, report, speeds, workload
from pycoll.cli.advise.cost import Bucket, Group, Link, Speed, compressed, dense, exposed
from pycoll.cli.advise.evidence import EVERY_STEP, Result
from pycoll.cli.error import CommandError
from pycoll.runtime.environment.mpi_library import find_mpirun

ROOT = Path(__file__).parents[2]
FREE = Link(0.0, 1e9, 1e9)  # no latency, 1 GB/s
OPENING = 3 * 64  # bytes by which four ranks compare their calls
MILLION = Bucket(((1_000_000,),))


def four(link: Link = FREE) -> Group:
    return Group(link, 4)


def test_dense_bytes_are_those_of_the_algorithms():
    for count in (40_000, 100_000, 10_000_000):  # pairwise twice, and ring
        bytes = 4 * count * 1.5
        cost = dense(count, four(), 0.0)
        assert cost.bytes == bytes + OPENING and cost.seconds == pytest.approx(cost.bytes / 1e9)
    assert dense(1000, Group(FREE, 1), 0.0).seconds == 0


def test_latency_counts_rounds():
    for latency, rounds in (
        (2**-10, [1, 2, 2, 4]),  # 1 for one shot; pairwise 2, begun meanwhile, or 4 if its window holds only a part
        (2**-6, [1, 1, 2, 2]),  # over long ways what is short travels meanwhile, and half of what is long
    ):
        group = four(Link(latency, math.inf, math.inf))
        assert [dense(count, group, 0.0).seconds / latency for count in (10, 4000, 100_000, 200_000)] == rounds
    assert dense(100_000, four(Link(2**-10, math.inf, math.inf)), 0.0, itemsize=2).seconds == 2 * 2**-10


@pytest.mark.parametrize("name", ["bf16", "int8", "topk:0.01", "randomk:0.01", "shared", "powersgd:4"])
def test_codecs_send_fewer_bytes_than_dense(name):
    bucket = Bucket(((1024, 1024), (77,)))
    speed = Speed(1e-9, 1e-9, 1e-9)
    cost = compressed(pycoll.codec.parse(name), bucket, four(), speed, 1e-10)
    full = dense(bucket.count, four(), 1e-10)
    assert 0 < cost.bytes <= full.bytes * 0.51 and cost.kernels > 0
    left = replace(bucket, compressed=False)
    assert compressed(pycoll.codec.parse(name), left, four(), speed, 1e-10) == full


def test_between_nodes_only_a_lane_travels():
    flat = compressed(pycoll.Int8(), MILLION, four(), Speed(0), 0)
    nested = compressed(pycoll.Int8(), MILLION, Group(FREE, 4, 2, inside=1e-12), Speed(0), 0)
    assert nested.bytes == pytest.approx(flat.bytes / 2, rel=1e-3)


@pytest.mark.parametrize(("count", "hosts"), [(2, 4), (3, 2), (5, 3)])
def test_a_site_sends_its_share_once_and_sparse_codecs_ignore_sites(count, hosts):
    sites = Group(FREE, count, hosts, inside=1e-12, per_host=1)
    assert hosts * dense(MILLION.count, sites, 0).bytes == pytest.approx(8e6 * (count - 1) / count, rel=0.01)
    assert compressed(pycoll.Int8(), MILLION, sites, Speed(0), 0).algorithm == "hierarchical"
    assert compressed(pycoll.TopK(0.01), MILLION, sites, Speed(0), 0).algorithm == "pairwise"
    crowded = Group(FREE, count, 2 * hosts, inside=1e-12, per_host=2)
    assert compressed(pycoll.TopK(0.01), MILLION, crowded, Speed(0), 0).algorithm == "hierarchical"


@pytest.mark.parametrize(("sites", "per_node"), [((1, 2), 1), ((1, 1, 6), 1), ((1, 3), 2), ((1, 2, 2), 1)])
def test_a_slow_host_is_predicted_to_send_one_payload(sites, per_node):
    group = Group(Link(1e-4, 1e6, 1e6), sum(sites), per_node, inside=1e-12, sites=sites)
    costs = {4e6: dense(MILLION.count, group, 0)}
    for codec in map(pycoll.codec.parse, ("int8", "elias:2", "randomk:0.1")):
        costs[pycoll.codec.most_bytes(codec, MILLION.count)] = compressed(codec, MILLION, group, Speed(0), 0)
    for payload, cost in costs.items():
        assert per_node * cost.bytes == pytest.approx(payload, rel=0.02)
        assert cost.seconds == pytest.approx(cost.bytes / 1e6, rel=0.15)


def test_sites_that_do_not_add_up_are_refused():
    with pytest.raises(pycoll.InvalidArgument, match="wanted sites that divide the 4 nodes"):
        dense(1000, Group(FREE, 4, sites=(1, 2)), 0)


def benchmark(*results: Result) -> evidence.Benchmark:
    return evidence.LANGUAGE_MODEL._replace(results=results)


def advised(speed: Speed, link: Link, name: str = "topk:0.05", compute: float = 0.0):
    codecs, buckets, add = {name: pycoll.codec.parse(name)}, [MILLION], 1e-10
    found = benchmark(Result(EVERY_STEP, {"codec": name}, 10, 0.0))
    training = report.Training(buckets, codecs, [], {codecs[name]: speed}, add, compute, found)
    rows = report.with_break_evens(training, report.rows_of(training, four(link)), four(link))
    return rows, report.recommendation(training, rows, four(link))


def test_break_even_is_where_both_take_as_long():
    speed = Speed(2e-9, 1e-9, 1e-9)
    rows, said = advised(speed, Link(0.0, 1e6, 1e6))
    assert said.startswith("Use no codec") and "error_reset=True" in said
    at = rows[2].pays_below
    slower, _ = advised(speed, Link(0.0, at * 1.01, at * 1.01))
    faster, _ = advised(speed, Link(0.0, at * 0.99, at * 0.99))
    assert slower[2].seconds > slower[1].seconds and faster[2].seconds < faster[1].seconds


def test_topk_that_does_not_pay_is_told_what_it_needs():
    speed = Speed(1e-9)
    _, said = advised(speed, Link(0.0, 2.8e9, 2.8e9))
    assert (
        "Use no codec" in said and "topk:0.05 is slower than dense: needs k/N below" in said and "requested 5 %" in said
    )
    needed = float(said.split("below ")[1].split()[0]) / 100
    below, _ = advised(speed, Link(0.0, 2.8e9, 2.8e9), f"topk:{0.9 * needed}")
    assert below[2].seconds < below[1].seconds
    _, said = advised(speed, Link(0.0, 1e12, 1e12))
    assert "no k/N saves time" in said


def test_compute_hides_what_fits_beside_it():
    assert exposed([1.0, 1.0], 0.0) == 2.0
    assert exposed([1.0, 1.0], 30.0) == 1.0  # the last bucket is ready when compute ends
    rows, _ = advised(Speed(1e-9), Link(0.0, 1e6, 1e6), compute=1.0)
    assert rows[0].exposed <= rows[0].seconds


SPARSE = {"sync_every": 10, "codec": "tiles:0.125", "delay": 2}


def advice(prices: dict[str, float | None], group: Group, compute: float = 0.0):
    """Rows by their names' first words, and the lines of advice, if a benchmark had found these prices."""
    codecs = {name: pycoll.codec.parse(name) for name in ("int8", "int4", "topk:1%")}
    methods = [
        Result("DiLoCo", {"sync_every": 30, "codec": "int4"}, 200, prices.get("DiLoCo")),
        Result("SparseLoCo", SPARSE, 100, prices.get("SparseLoCo")),
    ]
    names = ("int8", "int4", "topk:0.01")
    found = benchmark(*(Result(EVERY_STEP, {"codec": name}, 7, prices.get(name)) for name in names), *methods)
    timed = dict.fromkeys([*codecs.values(), *map(local_methods.codec_of, methods)], Speed(1e-9))
    training = report.Training([MILLION], codecs, methods, timed, 1e-10, compute, found)
    rows, local = report.rows_of(training, group), local_methods.local_rows(training, group)
    said = report.recommendation(training, rows, group, local)
    return {row.name.partition("(")[0]: row for row in (*rows, *local)}, said.splitlines()


SLOW = four(Link(0.0, 1e6, 1e6))


@pytest.mark.parametrize(
    ("prices", "wanted"),
    [
        ({}, "int4"),
        ({"int8": 0.0, "int4": 2.0, "topk:0.01": 20.0, "DiLoCo": 6.0}, "int4"),
        ({"int4": 0.0, "DiLoCo": 6.0, "SparseLoCo": 1.5}, "SparseLoCo(sync_every=10, codec='tiles:0.125', delay=2)"),
        ({"DiLoCo": 1.0, "SparseLoCo": 1.5}, "DiLoCo(sync_every=30, codec='int4')"),
    ],
)
def test_the_fastest_that_keeps_the_loss_is_recommended_and_faster_ones_have_their_price(prices, wanted):
    rows, lines = advice(prices, SLOW)
    assert lines[0].startswith(f"Use {wanted}: ")
    chosen = rows[wanted.partition("(")[0]]
    for name, row in rows.items():
        price = prices.get(name.replace("1%", "0.01"))
        words = f"{row.name} " + ("not measured" if price is None else f"{price:+.1f} %")
        assert (words in lines[-1]) == (row.exposed < chosen.exposed), lines


@pytest.mark.parametrize(("compute", "wanted"), [(0, "elias:2"), (20, "int4"), (1000, "no codec")])
def test_a_stronger_codec_must_save_more_than_its_further_steps(compute, wanted):
    codecs = {name: pycoll.codec.parse(name) for name in ("int4", "elias:2", "topk:0.01")}
    timed = dict.fromkeys(codecs.values(), Speed(1e-9))
    training = report.Training([MILLION], codecs, [], timed, 1e-10, compute, evidence.CLASSIFIER)
    assert report.recommendation(training, report.rows_of(training, SLOW), SLOW).startswith(f"Use {wanted}: ")


@pytest.mark.parametrize(
    ("side", "seconds", "compute", "wanted", "is_local"),
    [
        (1024, 1e-8, 0, "lowrank:0.5", False),
        (1024, 1e-8, 0.1, "lowrank:0.5", True),
        (1024, 1e-3, 0, "elias:2", False),
        (512, 1e-8, 0, "elias:2", False),  # Factors do not suit so small a model.
    ],
)
def test_low_rank_and_local_steps_are_recommended_where_they_pay(side, seconds, compute, wanted, is_local):
    codecs = {name: pycoll.codec.parse(name) for name in ("elias:2", "lowrank:0.5")}
    speeds = dict(zip(codecs.values(), (Speed(1e-9, bytes=0.25), Speed(seconds)), strict=True))
    training = report.Training([Bucket(((side, side),))], codecs, [], speeds, 1e-10, compute, evidence.LANGUAGE_MODEL)
    *_, two_bits, low_rank = rows = report.rows_of(training, SLOW)
    assert low_rank.bytes == pytest.approx(two_bits.bytes / 4, rel=0.05)
    said = report.recommendation(training, rows, SLOW)
    assert said.startswith(f"Use {wanted}") and ("--sync-every 8" in said) == is_local


def test_local_methods_share_a_round_among_steps_and_hide_it_behind_their_delay():
    rows, _ = advice({}, SLOW)
    assert rows["DiLoCo"].bytes == pytest.approx(rows["int4"].bytes / 30)
    payload = pycoll.codec.parse(SPARSE["codec"]).core.most_bytes(MILLION.count)
    assert rows["SparseLoCo"].bytes == (3 * payload + OPENING) / 10
    assert rows["SparseLoCo"].ratio == pytest.approx((6e6 + OPENING) / rows["SparseLoCo"].bytes)
    later, _ = advice({}, SLOW, compute=0.1)
    assert later["SparseLoCo"].exposed == pytest.approx(rows["SparseLoCo"].seconds - 2 * 0.1 / 10)
    assert later["DiLoCo"].exposed == pytest.approx(rows["DiLoCo"].seconds)


def test_a_local_method_wants_a_link_and_a_clearly_shorter_step():
    prices = {"int4": 0.0, "SparseLoCo": 0.0}
    assert "in every step, use int4: " in advice(prices, SLOW, compute=1.0)[1][2]
    assert advice(prices, SLOW, compute=60.0)[1][0].startswith("Use int")
    assert advice(prices, Group(FREE, 4, memory=1e-9))[1][0].startswith("Use no codec: ")


@pytest.mark.parametrize(
    ("words", "wanted", "note"),
    [
        ([], "int4", "AdamW is assumed"),
        (["--optimizer", "Muon"], "int4", "Muon was not measured"),
        (["--optimizer", "SGD"], "int4", "Fashion-MNIST with SGD"),
        (["--from", "SGD"], "int4", "Fashion-MNIST with SGD"),
        (["--from", "Adam"], "int4", "Adam was not measured"),
        (["--methods", "sparseloco"], "SparseLoCo", "in every step, use int4"),
    ],
)
def test_the_optimizer_decides_whose_results_count(words, wanted, note, tmp_path, monkeypatch):
    results = [Result(EVERY_STEP, {"codec": name}, 7, price) for name, price in (("int4", 0.0), ("topk:0.01", 9.0))]
    monkeypatch.setattr(evidence, "LANGUAGE_MODEL", benchmark(*results, Result("SparseLoCo", SPARSE, 9, 0.0)))
    if words[:1] == ["--from"]:
        pytest.importorskip("torch")
        optimizer = f"type('{words[1]}', (), dict(param_groups=[]))()"  # torch's own would import its compiler.
        (tmp_path / "model.py").write_text(f"import torch\ndef make(): return torch.nn.Linear(300, 300), {optimizer}")
        words = ["--from", f"{tmp_path}/model.py:make"]
    else:
        words = ["--parameters", "1e5", *words]
    monkeypatch.setattr(speeds, "MEASURED_ELEMENTS", 1 << 16)
    link = ["--ranks", "2", "--bandwidth", "1e3", "--latency", "0", "--seconds", "1e-4", "--codecs", "int4,topk:0.01"]
    (outcome,) = run_forked(1, lambda _: pycoll.cli.main(["advise", *link, *words]))
    assert outcome.code == 0 and f"\nUse {wanted}" in outcome.output and note in outcome.output, outcome.output


def test_a_stream_tells_latency_and_bandwidth():
    stream = speeds.Stream(5, [(b, 5 * 50e-6 + b / 125e6) for b in (1000, 100_000, 3_000_000)])
    assert stream.latency() == pytest.approx(50e-6) and stream.bandwidth() == pytest.approx(125e6)


def test_buckets():
    assert [b.count for b in workload.of_parameters(int(20e6))] == [6553600] * 3 + [339200]
    assert [b.count for b in workload.of_bytes([25 << 20, 4])] == [6553600, 1]
    with pytest.raises(CommandError, match="--from nothing"):
        workload.of_script("nothing.py:make")


def test_buckets_of_a_model(tmp_path):
    pytest.importorskip("torch")
    script = tmp_path / "model.py"
    script.write_text("import torch\ndef make():\n    return torch.nn.Linear(100, 50)\n")
    buckets = workload.of_script(f"{script}:make")[0]
    assert sorted((b.shapes, b.compressed) for b in buckets) == [(((50,),), False), (((50, 100),), True)]


def command(*words: str) -> subprocess.CompletedProcess:
    alone = {k: v for k, v in os.environ.items() if not k.startswith(("OMPI_", "PMI_", "PMIX_", "RANK", "WORLD_SIZE"))}
    line = [sys.executable, "-m", "pycoll.cli", *words]
    return run_command(line, env=alone | {"OMP_NUM_THREADS": "1"})


def test_alone_it_says_how_to_start_it():
    done = command("advise", "--parameters", "1e6")
    assert done.returncode == 2 and "pycoll run -n 4 -m pycoll.cli advise" in done.stderr


@pytest.mark.parametrize(("ranks", "each", "more"), [(2, 1, 8), (32, 1, 17), (32, 16, 8)])
def test_extra_steps_grow_with_the_hosts(ranks, each, more):
    words = [
        "--parameters",
        "1e6",
        "--codecs",
        "elias:2",
        "--seconds",
        "0.01",
        "--bandwidth",
        "1e6",
        "--latency",
        "1ms",
    ]
    done = command("advise", *words, "--ranks", str(ranks), "--ranks-per-node", str(each))
    assert f"it needs {more} % more steps" in done.stdout, done


def test_another_group(tmp_path):
    out = tmp_path / "out.json"
    words = ["--parameters", "1e6", "--codecs", "int8,topk:0.01", "--seconds", "0.01", "--json", str(out)]
    words += ["--optimizer", "sgd", "--methods", "diloco,sparseloco"]
    done = command("advise", *words, "--ranks", "64", "--bandwidth", "1e7", "--latency", "50e-6")
    assert done.returncode == 0, done
    found = json.loads(out.read_text())
    assert found["group"]["nodes"] == 64 and found["recommendation"].startswith("Use int8")
    assert "it needs no more steps" in found["recommendation"]
    assert len(found["rows"]) == 4 and {row["price"] for row in found["local_rows"]} == {None}
    assert "64 ranks, link as specified: 50 µs latency, 10 MB/s" in done.stdout


@pytest.mark.mpi
@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun")
@pytest.mark.slow
def test_verify_over_ranks():
    words = ["--buckets", "256K,64K", "--codecs", "topk:0.01,powersgd:2", "--seconds", "0.01", "--verify"]
    done = command("run", "-n", "2", "-m", "pycoll.cli", "advise", *words)
    assert done.returncode == 0, done
    assert "pred/meas" in done.stdout and "powersgd:2" in done.stdout


@pytest.mark.mpi
@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
@pytest.mark.slow
def test_a_slow_link_is_measured_and_predicted(tmp_path):
    out = tmp_path / "out.json"
    words = ["--buckets", "1M", "--codecs", "int8", "--seconds", "0.05", "--verify", "--json", str(out)]
    with Hosts(2, "100mbit") as hosts:
        line = hosts.ranks(Path(sys.prefix), 1, [sys.executable, "-m", "pycoll.cli", "advise", *words])
        result = hosts.run(line, 120, {"OMP_NUM_THREADS": "1"})
    assert result.returncode == 0, result
    found = json.loads(out.read_text())
    link, rows = found["measured"]["link"], {row["name"]: row for row in found["rows"]}
    # The link carries 12.5 MB/s, and a busy machine can only slow it down. So predictions are held to the link as it
    # was measured here, and bench/run.py shaped_links holds them to the clock.
    assert found["group"]["nodes"] == 2 and 0 < link["bandwidth"] < 2 * 12.5e6
    # Each of two ranks sends half of the array, and half of the sum. int8 has a float32 scale for 256 elements.
    for row, sent in ((found["rows"][0], 2**20), (rows["int8"], 2**18 * (1 + 4 / 256))):
        assert sent <= row["bytes"] < sent + 1024 and row["measured"] > 0, row  # Headers come on top.
        slower, faster = sorted([link["bandwidth"], link["spread"]])
        least, most = sent / faster, row["bytes"] / slower + 3 * link["latency"]
        assert least <= row["seconds"] <= most + row["kernels"], (row, link)
    assert found["rows"][0]["measured"] > 0.5 * 2**20 / 12.5e6  # the bucket has crossed the slow link

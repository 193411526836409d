"""`pycoll advise` for many ranks: the schedules that the core records, their times, and the command's list of ranks."""

import argparse
import json
import math
import sys
from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest
from support.launch import run_command, run_forked

import pycoll
import pycoll.cli
import pycoll.loopback
from pycoll.cli.advise import cost, groups, speeds
from pycoll.cli.advise.cost import Bucket, Call, Group, Link, Speed
from pycoll.codec import parse
from pycoll.codec.feedback import Feedback

LINK = Link(1e-5, 1e9, 1e9)


def sent(call: Call, group: Group, rank: int = 0) -> list[int]:
    return [size for kind, _, size, _ in cost.record(call, group, rank).events() if kind == "send"]


def test_a_schedule_has_the_bytes_that_real_ranks_send():
    names, count = ["int8", "sign", "shared", "randomk:0.01", "tiles:0.06", "topk:0.01"], 300_001

    def real(_: int) -> None:
        with pycoll.init() as comm:
            x = np.random.default_rng(comm.rank).standard_normal(count, np.float32)
            for name in names:
                feedback = Feedback(x)
                comm.allreduce(x.copy(), codec=parse(name), feedback=feedback)
                print(feedback.report["wire_bytes"])

    for rank, outcome in enumerate(run_forked(3, real)):
        assert outcome.code == 0, outcome.output
        for name, bytes in zip(names, map(int, outcome.output.split()), strict=True):
            recorded = sum(sent(Call(count, codec=parse(name)), Group(LINK, 3), rank)[2:])  # behind the openings
            # Real ranks select three quarters of k at least.
            assert (0.75 * recorded < bytes < 1.1 * recorded) if "topk" in name else bytes == recorded, name


def test_top_k_of_many_ranks_is_recorded_with_the_entries_that_random_gradients_have():
    ranks, call = 18, Call(400_000, codec=parse("topk:0.02"))

    def real(comm: pycoll.Communicator) -> int:
        x = np.random.default_rng(comm.rank).standard_normal(call.elements, np.float32)
        feedback = Feedback(x)
        comm.allreduce(x, codec=pycoll.TopK(0.02, exact=True), feedback=feedback)
        return feedback.report["wire_bytes"]

    recorded = sum(sum(sent(call, Group(LINK, ranks), rank)) for rank in range(ranks))
    assert recorded == pytest.approx(sum(pycoll.loopback.run(ranks, real)), rel=0.1)


@pytest.mark.parametrize("group", [Group(LINK, 7), Group(LINK, 40), Group(LINK, 20, 3, 1e-10)], ids=lambda g: g.ranks)
@pytest.mark.parametrize("name", ["none", "int8", "shared", "tiles:0.06"])
def test_the_schedules_of_all_ranks_fit_each_other(group, name):
    messages = {"send": defaultdict(list), "recv": defaultdict(list)}
    for rank in range(group.ranks):
        for kind, peer, size, _ in cost.record(Call(500_003, codec=parse(name)), group, rank).events():
            if kind in messages:
                messages[kind][(rank, peer) if kind == "send" else (peer, rank)].append(size)
    assert messages["send"] and messages["send"] == messages["recv"]


@pytest.mark.parametrize(
    ("ranks", "algo", "rounds", "arrays"),
    [
        (65536, "doubling", 16, 16),
        (65536, "circulant", 32, 2),
        (65536, "halving", 32, 2),
        (65536, "ring", 2 * 65535, 2),
        (1025, "doubling", 12, 12),  # The last rank's array travels there and back.
        (1025, "halving", 21, 4),  # Rank 1 hands its array in while the last rank is still told of the agreement.
    ],
)
def test_a_time_is_that_of_the_rounds_and_of_the_bytes(ranks, algo, rounds, arrays):
    def seconds(link: Link) -> float:
        return cost.dense(1 << 20, Group(link, ranks), 0.0, algo=algo).seconds

    agreement = ranks.bit_length() - 1 + 2 * (ranks.bit_count() > 1)  # by recursive doubling
    assert seconds(Link(1e-5, math.inf, math.inf)) == pytest.approx((agreement + rounds) * 1e-5)
    assert seconds(Link(0.0, 1e9, 1e9)) == pytest.approx(arrays * 4 * 2**20 / 1e9, rel=1e-3)


def test_kernels_are_counted_and_those_of_a_ring_are_hidden():
    count, group = 1 << 24, Group(Link(0.0, 1e8, 1e8), 4)
    ring, halving = (cost.dense(count, group, 1e-9, algo=algo) for algo in ("ring", "halving"))
    assert ring.kernels == pytest.approx(0.75 * count * 1e-9) == halving.kernels
    assert ring.seconds == pytest.approx(ring.wire) and halving.seconds == pytest.approx(halving.wire + halving.kernels)
    encoded = cost.compressed(pycoll.Int8(), Bucket(((count,),)), group, Speed(1e-9), 0.0)
    assert encoded.kernels == pytest.approx(count * 1e-9)


def test_ranks_of_a_node_share_its_link():
    group = groups.of_nodes(64, 8, Link(0.0, 1e9, 1e9), 1e-15)
    for algo, arrays in (("hierarchical", 2 * 7 / 8), ("ring", 2 * 63 / 64), ("doubling", 3 * 8)):
        assert cost.dense(1 << 22, group, 0.0, algo=algo).seconds == pytest.approx(arrays * 2**24 / 1e9, rel=1e-3)
    for count in (1 << 14, 1 << 16, 1 << 22):  # These go through leaders, over one rail, and over all.
        assert cost.dense(count, group, 0.0).seconds == pytest.approx(2 * 7 / 8 * 4 * count / 1e9, rel=0.01)


def test_kernels_run_again_after_a_recording_that_raised():
    with pytest.raises(pycoll.InvalidArgument, match="65536 ranks cannot add up"):
        cost.record(Call(100, codec=parse("shared")), Group(LINK, 65536))
    x, out, codec = np.float32([1, 2]), np.zeros(2, np.float32), parse("bf16").core
    wire = np.zeros(codec.most_bytes(2), np.uint8)
    pycoll._core.decode_into(out, wire[: codec.encode(x, wire)])
    assert out.tolist() == [1, 2]


@pytest.mark.parametrize(
    ("text", "counts"),
    [
        ("64", [64]),
        ("100, 8,24,8", [8, 24, 100]),
        ("8,64,...,65536", [8, 64, 512, 4096, 32768, 65536]),
        ("1,2,…,8,100", [1, 2, 4, 8, 100]),
        ("8,16,24,...,40", [8, 16, 24, 32, 40]),
        ("4,6,...,10", [4, 6, 8, 10]),
    ],
)
def test_lists_of_ranks(text, counts):
    assert groups.rank_counts(text) == counts


@pytest.mark.parametrize("text", ["", "x", "8,...,64", "8,64,...", "8,8,...,64", "8,64,...,16", "2,3,...,99999999999"])
def test_bad_lists_of_ranks(text):
    with pytest.raises(argparse.ArgumentTypeError, match="wanted"):
        groups.rank_counts(text)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--ranks 0,8", "at least 1 and at most 1048576, got 0"),
        ("--ranks 8,12 --ranks-per-node 8", "got 12, wanted a multiple of --ranks-per-node 8"),
        ("--ranks 8,16 --ranks-per-node 0", "--ranks-per-node: wanted at least 1"),
        ("--ranks 8,16 --plot out.doc", "wanted a name that ends with .png"),
        ("--ranks 8 --parameters 9 --bandwidth 1G --latency 0 --plot out.png", "wanted a list"),
        ("--ranks 8", "--parameters --buckets --from is required"),
    ],
)
def test_bad_options(words, said, capsys):
    assert pycoll.cli.main(["advise", *words.split()]) == 2
    assert said in capsys.readouterr().err


@pytest.mark.slow
def test_the_command_predicts_for_a_list_of_ranks(tmp_path, monkeypatch):
    pytest.importorskip("matplotlib")
    monkeypatch.setattr(speeds, "MEASURED_ELEMENTS", 1 << 16)
    monkeypatch.setattr(cost, "UNPREDICTED", (*cost.UNPREDICTED, "pairwise"))  # Its messages take long to record.
    words = ["--ranks", "1,2,8,...,32,65536", "--ranks-per-node", "2", "--buckets", "4M", "--codecs", "int8,shared"]
    words += ["--seconds", "1e-4", "--json", str(tmp_path / "out.json"), "--plot", str(tmp_path / "out.svg")]
    words += ["--bandwidth", "1e6"]
    (outcome,) = run_forked(1, lambda _: pycoll.cli.main(["advise", *words]), timeout=300)
    assert outcome.code == 0, outcome.output
    for said in ("predicted efficiency", "65,536 ranks", "best algorithm", "shared does not run", "Use int8 at "):
        assert said in outcome.output
    assert "assumed defaults: --compute 1" in outcome.output
    found = json.loads((tmp_path / "out.json").read_text())["scaling"]
    assert [each["ranks"] for each in found] == [1, 2, 8, 32, 65536]
    dense = [each["rows"][0]["seconds"] for each in found]
    assert dense == sorted(dense) and dense[0] == 0 and dense[-1] > 2 * 4 * 2**20 / 1e6
    assert [list(each["refused"]) for each in found] == [[], [], [], [], ["shared"]]
    assert found[-1]["algorithms"]["ring"] > found[-1]["algorithms"]["hierarchical"]
    assert "Predictions for" in (tmp_path / "out.svg").read_text()


@pytest.mark.parametrize("algo", ["ring", "circulant", "doubling"])
def test_a_replay_of_all_ranks_agrees_with_one_rank_where_all_do_the_same(algo):
    group = Group(LINK, 8)
    replayed = cost.replayed(Call(1 << 20, algo=algo), group, Speed(0.0), 1e-10)
    assert replayed.seconds == pytest.approx(cost.dense(1 << 20, group, 1e-10, algo=algo).seconds, rel=0.02)


@pytest.mark.parametrize(("ranks", "segments"), [(32, 1), (4096, 2)])  # The array has an element for each rank.
def test_a_short_tree_takes_a_latency_for_each_level(ranks, segments):
    group = Group(Link(1e-4, 1e15, 1e15), ranks)
    assert "tree" in cost.algorithms(group)
    # One pass compares the calls, one goes up the tree, and one down.
    rounds = 3 * math.log2(ranks) + segments - 1
    assert cost.dense(1, group, 0.0, algo="tree").seconds == pytest.approx(1e-4 * rounds, rel=0.01)


@pytest.mark.parametrize(
    ("ranks", "kib", "latency", "of_floats", "of_halves"),
    [
        (8, 64, 1e-5, "doubling", "pairwise"),
        (12, 16, 1e-2, "doubling", "pairwise"),
        (16, 512, 1e-5, "circulant", "pairwise"),
        (16, 1024, 1e-5, "circulant", "pairwise"),
        (16, 2048, 1e-5, "ring", "pairwise"),
        (32, 4096, 1e-5, "ring", "multilevel"),
        (32, 4096, 5e-4, "circulant", "multilevel"),
        (128, 2048, 1e-5, "circulant", "multilevel"),
        (128, 8192, 1e-5, "circulant", "multilevel"),
    ],
)
def test_the_default_between_hosts_costs_what_its_algorithm_does(ranks, kib, latency, of_floats, of_halves):
    group = Group(Link(latency, 1e9, 1e9), ranks)
    for itemsize, algo in ((4, of_floats), (2, of_halves)):
        count = kib * 1024 // itemsize
        assert cost.dense(count, group, 1e-10, itemsize) == cost.dense(count, group, 1e-10, itemsize, algo)


def test_the_check_by_simgrid_says_what_to_install(tmp_path):
    script = Path(__file__).parents[2] / "bench" / "run.py"
    line = [sys.executable, str(script), "predictions_simgrid", "--python", str(tmp_path / "python")]
    done = run_command(line)
    assert done.returncode == 1 and "apt-get install python3-simgrid" in done.stderr

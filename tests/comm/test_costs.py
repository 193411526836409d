"""The default algorithm is the cheapest on the job's link."""

import json
import zlib
from pathlib import Path

import numpy as np
import pytest
from support.launch import run_group

import pycoll
from pycoll import _core
from pycoll.base.quantities import parse_rate
from pycoll.runtime.environment.link_speed import LinkSpeed

RESULTS = Path(__file__).parents[2] / "bench" / "results"
MBIT, KIB = 1e6 / 8, 1024


def schedule(hosts, elements, mbit, trip=0.0, codec=None, algo=None, kind="allreduce", is_lower_bound=False):
    link = LinkSpeed.rounded(0.95 * mbit * MBIT, trip)._replace(is_lower_bound=is_lower_bound)
    return _core.Schedule(kind, elements, "f32", algo, codec and codec.core, hosts, 1, trip, 0, 0, link)


def sent(*given, **named):
    return sum(nbytes for kind, _, nbytes, _ in schedule(*given, **named).events() if kind == "send")


def test_the_stored_timings_are_replayed_as_well_as_the_thresholds_of_0_6_0_chose():
    files = ("algorithms.json", "algorithms-held-out.json")
    rows = [row for name in files for row in json.loads((RESULTS / name).read_text())["results"]]
    chosen = [schedule(row["hosts"], row["bytes"] // 4, parse_rate(row["rate"]) / MBIT).algo for row in rows]
    ratios = [row["us"][name] / min(row["us"].values()) for row, name in zip(rows, chosen, strict=True)]
    assert len(rows) == 63 and sum(ratio <= 1.1 for ratio in ratios) >= 47 and max(ratios) < 1.67, ratios


@pytest.mark.parametrize(
    ("hosts", "kib", "mbit", "trip", "wanted"),
    [
        (4, 4, 20, 0.04, "direct"),
        (4, 64, 20, 0.04, "pairwise"),
        (4, 64, 1000, 0.04, "direct"),
        (8, 512, 20, 0.04, "ring"),
        (8, 512, 1000, 0.04, "pairwise"),
        (16, 498, 20, 0, "ring"),
        (16, 16, 20, 0, "circulant"),
        (16, 16, 1000, 0, "doubling"),
        (2, 512, 10000, 0, "doubling"),
        (2, 4096, 10000, 0, "ring"),
        (2, 65536, 1000, 0.1, "pairwise"),
    ],
)
def test_the_choice_follows_the_rate_and_the_round_trip(hosts, kib, mbit, trip, wanted):
    assert schedule(hosts, kib * KIB // 4, mbit, trip).algo == wanted


def test_the_ring_is_not_risked_on_a_distant_link_that_may_be_fast():
    assert schedule(8, 512 * KIB // 4, 20, 0.04, is_lower_bound=True).algo == "pairwise"


@pytest.mark.parametrize("hosts", [3, 8, 12, 32])
@pytest.mark.parametrize("kind", ["allreduce", "allgather"])
def test_near_links_of_a_gigabit_or_more_choose_alike(hosts, kind):
    for elements in (3 * 4**power for power in range(11)):
        assert len({schedule(hosts, elements, mbit, kind=kind).algo for mbit in (1000, 100_000)}) == 1, elements


@pytest.mark.parametrize("hosts", [4, 8, 12])
def test_a_codec_takes_one_shot_only_where_a_round_trip_is_worth_its_bytes(hosts):
    codec, elements = pycoll.Elias(2), 160_000
    one, two = (elements / 4 * (hosts - 1) * share for share in (1, 2 / hosts))
    assert sent(hosts, elements, 20, 0.04, codec) == pytest.approx(two, rel=0.1)
    assert sent(hosts, elements, 1000, 0.04, codec) == pytest.approx(one, rel=0.1)
    assert sent(hosts, elements, 20, 0.04, codec, "pairwise") == pytest.approx(two, rel=0.1)


@pytest.mark.parametrize("ranks", [3, 5])
@pytest.mark.parametrize("link", ["1Mbit/s,0ms", "20Mbit/s,40ms", "16Mbit/s+,64ms", "10Gbit/s,4ms"])
def test_results_are_right_and_named_sums_keep_their_bits_on_any_link(ranks, link, monkeypatch):
    data = np.random.default_rng(0).standard_normal((ranks, ranks * 30_011), np.float32)

    def body(comm):
        for count in (ranks, ranks * 1001, data.shape[1]):
            own, total = data[comm.rank, :count], data[:, :count].sum(0)
            assert np.allclose(comm.allreduce(own.copy()), total, atol=1e-5)
            assert np.allclose(comm.reduce_scatter(own), np.split(total, ranks)[comm.rank], atol=1e-5)
            assert np.array_equal(comm.allgather(own).ravel(), data[:, :count].ravel())
            assert np.array_equal(comm.broadcast(own.copy(), root=1), data[1, :count])
            assert np.array_equal(comm.alltoall(own), data[:, :count].reshape(ranks, ranks, -1)[:, comm.rank].ravel())
        print([zlib.crc32(comm.allreduce(own.copy(), algo=algo)) for algo in ("tree", "ring", "pairwise")], flush=True)

    usual = run_group(ranks, body, transport="tcp")
    monkeypatch.setenv("PYCOLL_LINK", link)
    assert run_group(ranks, body, transport="tcp") == usual and all(usual)

"""`pycoll check`: its judgement by itself, and the command over real ranks and a slow link."""

import itertools
import json
import os
import random
import re
import sys
import time
from itertools import combinations
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.launch import run_command, run_forked, run_group
from support.namespaces import Hosts, missing

from pycoll.cli.check import check, ranks
from pycoll.cli.check.ranks import Figures, odd_ranks
from pycoll.elastic.slowness import survey
from pycoll.elastic.slowness.links import Link, side_by_side, tournament
from pycoll.elastic.slowness.odd_links import odd_links
from pycoll.runtime.probes import pair_probe

MBIT = 1e6 / 8
ZERO_TO_ONE = "the link from host 0 to host 1 carries"
WELL = Figures(compute=29e9, core=1.0, copy=8e9, free=16 * 2**30)
CHECK = [sys.executable, "-m", "pycoll.cli", "check"]


@pytest.mark.parametrize("players", [0, 1, 2, 3, 4, 7, 8, 200])
def test_each_meets_each_once_and_nobody_two_at_a_time(players):
    rounds = list(tournament(range(10, 10 + players)))
    assert len(rounds) == (players - 1 + players % 2 if players > 1 else len(rounds))
    assert sorted(pair for pairs in rounds for pair in pairs) == list(combinations(range(10, 10 + players), 2))
    for pairs in rounds:
        assert len({rank for pair in pairs for rank in pair}) == 2 * len(pairs)


def test_hosts_play_side_by_side_with_as_many_pairs_as_they_have_cores_for():
    rounds = list(side_by_side([tournament(range(4), 1), tournament(range(4, 6))]))
    assert len(rounds) == 6 and rounds[0][1] == (4, 5) and all(len(pairs) == 1 for pairs in rounds[1:])


def links_of(count: int, **rates: float) -> list[Link]:
    """100 Mbit/s between all, but what is named: l01=20 from 0 to 1, with two digits."""
    rate = {(a, b): rates.get(f"l{a}{b}", 100) * MBIT for a in range(count) for b in range(count)}
    return [Link(a, b, 50e-6, rate[a, b], rate[b, a]) for a, b in combinations(range(count), 2)]


def sentences(links: list[Link]) -> list[str]:
    return [each.sentence for each in odd_links(links, 0.7, "host {}".format)]


@pytest.mark.parametrize(
    ("count", "rates", "said"),
    [
        (2, {}, []),
        (2, {"l01": 20}, [f"{ZERO_TO_ONE} 20 Mbit/s, 0.2 of the reverse direction (100 Mbit/s)"]),
        (2, {"l01": 0.95}, [f"{ZERO_TO_ONE} 0.95 Mbit/s, 0.0095 of the reverse direction (100 Mbit/s)"]),
        (3, {"l01": 20}, [f"{ZERO_TO_ONE} 20 Mbit/s, 0.2 of the median (100 Mbit/s)"]),
        (3, {"l20": 20, "l21": 25}, ["host 2 sends 25 Mbit/s at most, 0.25 of what others receive (100 Mbit/s)"]),
        (3, {"l02": 20, "l12": 25}, ["host 2 receives 25 Mbit/s at most, 0.25 of what others send (100 Mbit/s)"]),
        (4, {"l01": 80, "l23": 90}, []),
    ],
)
def test_a_link_or_its_end_is_named(count, rates, said):
    assert sentences(links_of(count, **rates)) == said


def accused(up: list[float], down: list[float]) -> set[str]:
    """Among hosts with these uplinks and downlinks."""
    pairs = combinations(range(len(up)), 2)
    links = [Link(a, b, 50e-6, min(up[a], down[b]) * MBIT, min(up[b], down[a]) * MBIT) for a, b in pairs]
    return {" ".join(said.split()[:3]) for said in sentences(links)}


@pytest.mark.parametrize("count", [3, 4, 5, 8, 20])
def test_any_number_of_slow_hosts_is_named_and_no_fast_one(count):
    fast = [100.0] * count
    for slow in range(count):
        rates = [10.0 + host for host in range(slow)] + fast[slow:]
        senders, receivers = ({f"host {host} {verb}" for host in range(slow)} for verb in ("sends", "receives"))
        assert accused(rates, fast) == senders
        assert accused(fast, rates) == receivers
        if count - slow >= 2 + count // 10 * 2:  # It takes two fast hosts to show a fast link, and more among many.
            assert accused(rates, rates) == senders | receivers


def test_whatever_the_lines_no_host_is_accused_for_those_of_its_partners():
    draw = random.Random(3)
    for _ in range(300):
        count = draw.randint(3, 8)
        up, down = ([draw.choice([1, 4, 20, 100, 1000]) for _ in range(count)] for _ in range(2))
        said = accused(up, down)
        for host in range(count):
            others = [other for other in range(count) if other != host]
            assert f"host {host} sends" not in said or up[host] < max(down[other] for other in others)
            assert f"host {host} receives" not in said or down[host] < max(up[other] for other in others)


def test_a_fast_pair_in_a_cluster_accuses_nobody():
    assert sentences(links_of(10, l01=1000, l10=1000)) == []


@pytest.mark.parametrize(
    ("seen", "looks", "is_odd"),
    [([100], 1, False), ([20, 100], 2, False), ([20, 21], 2, True), ([5, 20, 21], 3, True), ([5, 10, 20, 40], 4, True)],
)
def test_an_odd_link_is_measured_until_a_result_repeats(seen, looks, is_odd, monkeypatch):
    asked = []

    def measure(_comm, rounds, _effort):
        asked.append({pair for pairs in rounds for pair in pairs})
        return [link for link in links_of(3, l01=seen[len(asked) - 1]) if (link.a, link.b) in asked[-1]]

    monkeypatch.setattr(survey, "measure", measure)
    links, odd = survey.survey(None, list(tournament(range(3))), 0.1, lambda found: odd_links(found, 0.7, str))
    assert asked[1:] == [{(0, 1)}] * (looks - 1) and bool(odd) == is_odd
    assert sorted(links) == links_of(3, l01=seen[-1])


def test_a_link_far_away_is_named():
    far = [link._replace(latency=5e-3) if (link.a, link.b) == (1, 3) else link for link in links_of(4)]
    assert sentences(far) == ["messages between host 1 and host 3 take 5 ms, the median is 0.1 ms"]
    far = [link._replace(latency=0.15) if link.b == 3 else link for link in links_of(4)]
    assert sentences(far) == ["messages of host 3 take 150 ms at least, where the median is 0.1 ms"]


def test_among_hundreds_of_hosts_one_link_is_found_and_noise_is_not():
    draw = random.Random(2)
    links = [link._replace(there=draw.gauss(100, 5) * MBIT, back=draw.gauss(100, 5) * MBIT) for link in links_of(200)]
    assert sentences(links) == []
    links[1234] = links[1234]._replace(back=40 * MBIT)
    (said,) = sentences(links)
    assert said.startswith(f"the link from host {links[1234].b} to host {links[1234].a} carries 40 Mbit/s, 0.4 of")


def test_a_slow_rank_is_named_with_its_evidence():
    slow = WELL._replace(compute=12e9)
    assert odd_ranks([WELL, WELL, WELL, slow], list("aabb")) == [
        "rank 3 on host b computes at 0.41 of the median (12 against 29 GFLOP/s)"
    ]
    assert odd_ranks([slow._replace(core=0.5), WELL], ["a", "b"]) == [
        "rank 0 on host a computes at 0.41 of the other (12 against 29 GFLOP/s); it had 50% of a core"
    ]
    assert odd_ranks([WELL, WELL._replace(free=2**30), WELL], list("abc")) == [
        "host b has 1 GiB of memory left, where the others have 16"
    ]
    for well in ([WELL], [WELL, WELL._replace(compute=24e9)], [WELL._replace(compute=c * 1e9) for c in (10, 20, 30)]):
        assert odd_ranks(well, list("abc")[: len(well)]) == []


@pytest.mark.slow
def test_ranks_measure_themselves():
    """By its clock, everything takes rank 1 four times as long."""

    def body(comm):
        ticks = itertools.count(step=0.016 if comm.rank == 1 else 0.004)
        ranks.time = SimpleNamespace(perf_counter=lambda: next(ticks), thread_time=time.thread_time)
        figures, odd = check.measure_ranks(comm, 0.05)
        assert len(figures) == 4 and all(value > 0 for each in figures for value in each)
        assert any(said.startswith("rank 1 on host") and "computes at 0." in said for said in odd), odd

    run_group(4, body)


def test_the_command(tmp_path):
    alone = run_command(CHECK)
    assert alone.returncode == 2 and "pycoll run -n 4 -m pycoll.cli check" in alone.stderr
    out = tmp_path / "figures.json"
    line = [*CHECK[:3], "run", "-n", "3", "--launcher", "env", *CHECK[1:], "--seconds", "0.05", "--json", str(out)]
    done = run_command(line, env=os.environ | {"PYCOLL_SITES": "1/0,2"})
    found = json.loads(out.read_text())
    assert found["sites"] == [0, 1, 0] and "2 sites: PYCOLL_SITES=0,2/1" in done.stdout, done
    assert [each["rank"] for each in found["ranks"]] == [0, 1, 2]
    assert [(link["a"], link["b"]) for link in found["links"]] == [(0, 1), (0, 2), (1, 2)]
    # Others use these cores, too: whether a rank was odd is not known, only that all say the same of it.
    assert done.returncode == bool(found["odd"]) and ("no outliers" in done.stdout) == (not found["odd"]), done


@pytest.mark.parametrize(
    ("rates", "said"),
    [
        ({}, []),
        ({(0, 1): 25}, ["the link from host a to host b carries 25 Mbit/s, 0.25 of the median (100 Mbit/s)"]),
        ({(2, 1): 40}, ["the link from host c to host b carries 40 Mbit/s, 0.4 of the median (100 Mbit/s)"]),
    ],
)
def test_the_command_names_a_slow_link(rates, said, tmp_path):
    """The ranks' clocks advance only by what they send and receive: at 100 Mbit/s, but for `rates`."""

    def body(comm):
        def timed(transfer, way):
            def call(x, peer):
                clock[0] += x.nbytes / (rates.get(way(peer), 100) * MBIT)
                return transfer(x, peer)

            return call

        clock, type(comm).hosts = [0.0], list("abc")
        comm.send = timed(comm.send, lambda peer: (comm.rank, peer))
        comm.recv = timed(comm.recv, lambda peer: (peer, comm.rank))
        pair_probe.time = SimpleNamespace(perf_counter=lambda: clock[0])
        check.is_launched, ranks.measure = lambda: True, lambda *_: [WELL] * 3
        sys.exit(check.main(SimpleNamespace(seconds=0.01, json=tmp_path / "figures.json")))

    ended = run_forked(3, body)
    assert [rank.code for rank in ended] == [len(said)] * 3, [rank.output for rank in ended]
    found = json.loads((tmp_path / "figures.json").read_text())
    assert found["odd"] == said and found["links"][1]["there"] == pytest.approx(100 * MBIT, rel=0.01)
    assert re.search(rf"links between hosts +100 +{min(rates.values(), default=100)} +Mbit/s", ended[0].output)
    assert ended[0].output.splitlines()[-1:] == (said or ["no outliers"])


@pytest.mark.slow
@pytest.mark.mpi
@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
def test_one_slow_link_among_three_hosts(tmp_path):
    out = tmp_path / "figures.json"
    with Hosts(3, "100mbit") as hosts:
        hosts.slow_way(0, 1, "25mbit")
        line = hosts.ranks(Path(sys.prefix), 1, [*CHECK, "--seconds", "0.1", "--json", str(out)])
        result = hosts.run(line, 120, {"OMP_NUM_THREADS": "1"})
    found = json.loads(out.read_text())
    assert result.returncode == bool(found["odd"]), result
    rates = {(link["a"], link["b"]): link["there"] for link in found["links"]}
    rates |= {(link["b"], link["a"]): link["back"] for link in found["links"]}
    slow = rates.pop((0, 1))
    assert len(rates) == 5 and 0 < slow < 48 * MBIT, found  # A busy machine can only slow links down.
    # It may also make all links uneven, and then none stands out. The test above does not depend on that.
    if min(rates.values()) > 0.85 * max(rates.values()) > 2.2 * slow:
        assert f"the link from host {hosts.names[0]} to host {hosts.names[1]} carries" in result.stdout, result

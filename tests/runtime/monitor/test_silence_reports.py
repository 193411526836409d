"""What the log, the metrics and `pycoll top` say of a silent rank."""

import json
import logging
import os
import re
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest
from support.launch import run_command, run_group
from support.namespaces import Hosts, missing
from support.waiting import DEADLINE, until
from support.watching import PYCOLL

from pycoll.runtime.monitor import observer
from pycoll.runtime.monitor.silences import Silence, SilenceLog, silence_of

# A line of input is a command; the end of the input ends the job.
RANK = """
import json, sys, numpy, prometheus_client, pycoll
comm = pycoll.init()
pycoll.trace.Prometheus()
for line in sys.stdin:
    if line == "sum\\n":
        comm.allreduce(x := numpy.ones(1))
        print(x[0], flush=True)
    else:
        print(json.dumps(comm.metrics() | {"text": prometheus_client.generate_latest().decode()}), flush=True)
"""


def silence(rank, state="silent", number=1):
    return Silence(rank, f"node{rank // 8}", state, 0.5, number)


@pytest.fixture
def lines(caplog):
    caplog.set_level(logging.WARNING, "pycoll")
    return lambda: caplog.messages


@pytest.mark.parametrize(("end", "words"), [("heard", "responding again"), ("lost", "no longer waited for")])
def test_a_silence_has_two_lines(end, words, lines):
    log = SilenceLog()
    for now, state in enumerate(["silent", "silent", end, end]):
        assert log.update([silence(2, state)], now) is None
    log.close([silence(2, end)])
    assert lines() == [
        "rank 2 on host node0 has been silent for 500 ms; the job waits for it",
        f"rank 2 on host node0 is {words} after 500 ms of silence",
    ]


def test_a_thousand_ranks_share_a_short_line(lines):
    log, silent = SilenceLog(), [silence(rank) for rank in range(0, 2000, 2)]
    for count in range(1, 1001, 9):
        early = log.update(silent[:count], count / 10_000)
    assert log.update(silent, 0.11 + early) is None
    assert len(lines()) == 2 and "(999 in all) on hosts node0, " in lines()[1] and len(lines()[1]) < 200


def test_a_flapping_link_is_summed_up(lines):
    log = SilenceLog()
    for second in range(600):
        log.update([silence(2, "heard" if second % 2 else "silent", second // 2 + 1)], second)
    assert len(lines()) <= 30 and "(15 silences since the last warning)" in lines()[-1]
    log.close([silence(2, "heard", 300)])
    assert "responding again" in lines()[-1]


def test_nothing_is_said_of_a_rank_that_leaves_or_after_the_end(lines):
    log = SilenceLog()
    log.update([silence(1, "lost")], 0)
    log.close([silence(2)])
    log.update([silence(3)], 1)
    assert not lines()


@pytest.mark.parametrize(("answering", "culprits"), [([0, 1], [2]), ([0, 1, 2], [2]), ([2], [0, 1])])
def test_the_side_of_a_cut_that_is_blamed(answering, culprits):
    missed = {}
    for witness, rank in [(0, 2), (1, 2), (2, 0), (2, 1)]:
        if witness in answering:
            missed.setdefault(rank, {})[witness] = silence(rank)
    assert silence_of(missed, answering).ranks == culprits


def test_the_warning_does_not_wait_for_the_flight_recorder(lines):
    def body(comm):
        own, busy = comm._observer, threading.Event()
        own._has_new_failure = lambda: busy.set() or threading.Event().wait(2 * DEADLINE)
        own._alarm_writer.send(b"f")
        assert busy.wait(DEADLINE)
        del own._has_new_failure
        observer.latest_silences = lambda: [silence(2)]
        own._alarm_writer.send(b"q")
        assert "rank 2 on host node0 has been silent" in until(lines)[0]

    run_group(1, body)


def start_rank(hosts, rank, log):
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYCOLL_")}
    env |= {"RANK": str(rank), "WORLD_SIZE": "3", "MASTER_ADDR": "10.231.0.1", "MASTER_PORT": "29500"}
    env |= {"PYCOLL_SECRET": "of this test alone", "PYCOLL_TIMEOUT": str(DEADLINE)}
    with log.open("w") as errors:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors}
        return subprocess.Popen(hosts.on(rank, [sys.executable, "-c", RANK]), env=env, text=True, bufsize=1, **pipes)


def ask(ranks, command):
    for rank in ranks:
        print(command, file=rank.stdin)
    return [json.loads(rank.stdout.readline()) for rank in ranks]


@pytest.mark.slow
@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
def test_an_outage_between_hosts(tmp_path):
    """A busy machine may add silences of its own, so each check waits for the state that it wants."""

    def top(*options):
        line = hosts.on(0, [*PYCOLL, "top", "--once", "--interval", "0.01", *options])
        return run_command(line, DEADLINE).stdout

    def view_of_the_outage():
        view = json.loads(top("--json") or "{}")
        return view and view["ranks"][2].get("silence", {}).get("seen_by") == [0, 1] and view

    def metrics_if(silent):
        (metrics,) = ask(ranks[:1], "metrics")
        return list(metrics["silent_seconds"]) == silent and metrics

    logs = [tmp_path / f"{rank}.log" for rank in range(3)]
    with Hosts(3) as hosts, ExitStack() as stack:
        ranks = [stack.enter_context(start_rank(hosts, rank, log)) for rank, log in enumerate(logs)]
        for rank in ranks:
            stack.callback(rank.kill)
        assert ask(ranks, "sum") == [3, 3, 3]
        host = hosts.names[2]
        with hosts.parted([2]):
            until(lambda: re.search(rf"WARNING: .*{host} ha\w+ been silent for .*; the job waits", logs[0].read_text()))
            metrics = until(lambda: metrics_if(["2"]))
            assert metrics["silent_ranks"] == 1 and metrics["silent_seconds"]["2"] > 0.2 and metrics["silences"] >= 1
            assert re.search(r'^pycoll_silent_seconds{.*peer="2"', metrics["text"], re.MULTILINE)
            view = until(view_of_the_outage)
            assert view["verdict"]["kind"] == "silence" and 2 in view["verdict"]["ranks"], view
            assert (view["ranks"][2]["state"], view["ranks"][2]["silence"]["host"]) == ("does not answer", host)
            until(lambda: re.search(rf"^ +2 +{host} +silent for ", top(), re.MULTILINE))
        metrics = until(lambda: metrics_if([]))
        assert metrics["silent_ranks"] == 0 and re.search(r"pycoll_silences_total{.*} [1-9]", metrics["text"])
        assert "pycoll_silent_seconds" not in metrics["text"]
        assert ask(ranks, "sum") == [3, 3, 3]
        for rank in ranks:
            rank.stdin.close()
        assert [rank.wait(DEADLINE) for rank in ranks] == [0, 0, 0]
    assert re.search(rf"WARNING: .*{host} \w+ responding again after .* of silence", logs[0].read_text())

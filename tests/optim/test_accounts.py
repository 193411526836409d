"""Codecs' processor time is counted wherever it is spent, and an optimizer's bytes are those of its training."""

import json
import time
from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch._dynamo  # a process's first optimizer imports it, for seconds: once for all forks
from support.launch import run_group
from support.waiting import until

import pycoll
from pycoll.cli.timeline.summary import summarize
from pycoll.comm.internal import start_factored_mean
from pycoll.runtime.monitor.breakdown import breakdown, shares_of
from pycoll.runtime.monitor.codec_span import CodecSpan
from pycoll.runtime.monitor.events import ALL_SUMS


def sums(**seconds):
    return dict.fromkeys(ALL_SUMS, 0) | {name: each * 1e9 for name, each in seconds.items()} | {"waited_for": []}


@pytest.mark.parametrize(
    ("seconds", "wanted"),
    [
        ({"time": 5, "exposed": 5, "meet": 1, "encode": 2, "codec_time": 2}, (5, 1, 2, 2)),  # all is waited for
        ({"time": 5, "meet": 1, "encode": 3, "codec_time": 2}, (8, 0, 0, 2)),  # hidden, and for a second without a core
        ({"time": 4, "exposed": 2, "meet": 1, "decode": 2, "codec_time": 2}, (7, 0.5, 0.5, 2)),
        ({"time": 1, "exposed": 1, "encode_spans": 2, "decode_spans": 1}, (6, 0, 1, 3)),
        ({"time": 30, "exposed": 9, "encode": 20, "codec_time": 20}, (0, 0, 0, 10)),  # on several threads
    ],
)
def test_shares_have_all_of_the_codecs_time_and_add_up(seconds, wanted):
    assert [10 * share for share in shares_of(sums(elapsed=10, **seconds)).values()] == pytest.approx(wanted)


def test_the_closing_lines_say_what_ran_in_the_background():
    rank = SimpleNamespace(steps=0, sums=sums(elapsed=10, time=5, encode=2, codec_time=2, decode_spans=1))
    _, compute, _, _, codec = (" ".join(line.split()) for line in breakdown([rank]))
    assert (compute, codec) == (
        "compute 7 s 70% hiding 3 s of communication",
        "codec 3 s 30% 2 s of it in the background",
    )


def test_what_nobody_waits_for_counts_as_processor_time():
    def body(comm):
        x = np.random.default_rng(comm.rank).standard_normal(1 << 18, np.float32)
        for codec in ("int8", "topk:0.01", "randomk:0.1", "shared"):
            before, begin, feedback = comm.metrics()["codec_seconds"], time.process_time(), pycoll.Feedback(x)
            until(comm.allreduce(x, codec=codec, feedback=feedback, wait=False).done)
            counted, report = comm.metrics()["codec_seconds"] - before, feedback.report
            assert 0 < report["encode_seconds"] + report["decode_seconds"] <= counted + 1e-6, codec
            assert counted < time.process_time() - begin + 0.02
        assert comm.metrics()["exposed_seconds"] == 0

    run_group(2, body)


def test_a_span_counts_once_and_not_while_it_sleeps():
    def body(comm):
        with CodecSpan("encode") as span:
            pycoll.codec.decode(pycoll.codec.encode(np.ones(1 << 16, np.float32), "int8"))
            time.sleep(0.1)
        metrics = comm.metrics()
        assert 0 < span.seconds == metrics["codec_seconds"] == metrics["phase_seconds"]["encode"] < 0.1

    pycoll.loopback.run(1, body)


def test_powersgd_is_in_events_report_and_timeline():
    def body(comm):
        x, feedback = np.ones((256, 128), np.float32), pycoll.Feedback(256 * 128)
        work = start_factored_mean(comm, [x], codec=pycoll.PowerSGD(2), feedback=feedback)
        other = comm.allreduce(np.ones(100_000), wait=False)
        time.sleep(0.1)
        begin = time.perf_counter()
        work.wait()
        report, events = feedback.report, comm.events()
        assert report["wire_seconds"] < time.perf_counter() - begin and other.done()
        assert report["wire_bytes"] == 4 * 2 * (256 + 128)
        own = [event for event in events if event["codec"]]
        assert [event["operation"] for event in own] == ["encode", "encode", "decode"] and events[-1] == own[-1]
        assert all(event.keys() == events[1].keys() and event["phases"][event["operation"]] > 0 for event in own)
        seconds = comm.metrics()["codec_seconds"]
        assert 0 < seconds == pytest.approx(report["encode_seconds"] + report["decode_seconds"])
        if trace := json.loads(json.dumps(comm.timeline())):
            assert summarize(trace)["ranks"][0]["codec_seconds"] == seconds
            slices = [e for e in trace["traceEvents"] if e["pid"] == 0 and e.get("cat") in ("codec", "compute")]
            slices.sort(key=lambda e: (e["ts"], e["dur"]))
            assert all(one["ts"] + one["dur"] <= two["ts"] for one, two in pairwise(slices))
            assert [e["args"]["codec"] for e in slices if e["cat"] == "codec"] == [repr(pycoll.PowerSGD(2))] * 3

    run_group(2, body)


def test_every_system_counts_what_python_does_for_its_codec():
    def spans():
        own = pycoll.runtime.monitor.journal.journal().sums()
        return np.array([own["encode_spans"], own["decode_spans"]])

    def body(comm):
        torch.set_num_threads(1)
        for wrap, dtype, options in (
            (pycoll.DistributedOptimizer, torch.float32, {"codec": pycoll.Compression("topk:0.1", momentum=0.9)}),
            (pycoll.DistributedOptimizer, torch.bfloat16, {"codec": "powersgd:2"}),
            (pycoll.PSOptimizer, torch.float32, {"codec": "int8", "pull_codec": "int8"}),
        ):
            model = torch.nn.Linear(64, 64).to(dtype)
            optimizer, before = (
                wrap(torch.optim.SGD(model.parameters(), 0.1), model.named_parameters(), **options),
                spans(),
            )
            model(torch.ones(64, dtype=dtype)).sum().backward()
            optimizer.step()
            optimizer.close()
            assert (spans() > before).all(), options
        before = spans()
        pycoll.gossip.Gossip(pycoll.gossip.Ring(), codec="int8").mix(torch.ones(100))
        assert (spans() > before).all()

    run_group(2, body)


@pytest.mark.parametrize("kind", ["DistributedOptimizer", "ShardedOptimizer", "PSOptimizer"])
def test_an_optimizers_bytes_leave_out_the_first_broadcast(kind):
    def body(comm):
        model = torch.nn.Linear(256, 256)
        optimizer = getattr(pycoll, kind)(torch.optim.SGD(model.parameters(), 0.1), model.named_parameters())
        assert optimizer.stats()["wire_bytes"] < 4096
        assert (comm.metrics()["wire_bytes"] > model.weight.nbytes) == (comm.rank == 0)
        optimizer.close()

    run_group(2, body)

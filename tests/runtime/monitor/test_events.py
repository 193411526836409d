"""What a communicator keeps of its operations, and the metrics and logs that come of it."""

import json
import multiprocessing
import os
import sys
import threading
import time
import urllib.request
from pathlib import Path

import numpy as np
import pytest
import torch
import torch._dynamo  # a process's first optimizer imports it, for seconds: once for all forks
from prometheus_client.parser import text_string_to_metric_families
from support.launch import run_command, run_group
from support.waiting import Flags

import pycoll
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.monitor.exporters import METRICS, samples_of
from pycoll.runtime.monitor.journal import journal

TRANSPORTS = pytest.mark.parametrize("transport", ["auto", "tcp"])


def now():
    return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)


@TRANSPORTS
def test_events_say_what_was_done(transport):
    def body(comm):
        x, begin = np.ones(1 << 20, np.float32), now()
        comm.allreduce(x[:2])
        comm.allreduce(x, algo="ring")
        for codec in ("int8", "topk:0.01", "randomk:0.1"):
            comm.allreduce(x, codec=pycoll.codec.parse(codec), wait=False).wait()
        end, (short, ring, *encoded) = now(), comm.events()
        assert (short["operation"], short["dtype"], short["bytes"], short["codec"]) == ("allreduce", "f32", 8, None)
        assert (ring["algorithm"], ring["transport"]) == ("ring", comm.transport) and ring["awaited"] != comm.rank
        assert {phase for phase, seconds in ring["phases"].items() if seconds} == {"meet", "wait", "reduce", "wire"}
        for event in encoded:
            assert event["phases"]["encode"] and event["phases"]["decode"] and event["enqueued"] < event["started"]
            assert event["wire_bytes"] < ring["wire_bytes"] / 3
        assert encoded[0]["codec"] == "int8 block 256"
        for sequence, event in enumerate(comm.events(), 1):
            assert (event["sequence"], event["outcome"]) == (sequence, "done")
            assert begin - 1e-5 < event["enqueued"] <= event["started"] < event["ended"] < end + 1e-5
            assert sum(event["phases"].values()) == pytest.approx(event["ended"] - event["started"], abs=1e-7)
        assert sum(event["wire_bytes"] for event in comm.events()) == comm.stats()["wire_bytes"]

    run_group(3, body, transport=transport)


@TRANSPORTS
def test_who_came_last_is_named(transport):
    calls = {1: Flags(), 1 << 18: Flags()}

    def body(comm):
        comm.barrier()
        for count, calling in calls.items():
            x = np.ones(count)
            if comm.rank == 2:
                calling.wait(0, 1, 3)
                time.sleep(0.5)
            calling.set(comm.rank)
            comm.allreduce(x)
            event = comm.events()[-1]
            assert comm.rank == 2 or (event["late"] == 2 and event["phases"]["meet"] > 0.1), event

    run_group(4, body, transport=transport)


def test_messages_have_one_number_at_both_ends():
    def body(comm):
        for tag in (5, 6) if comm.rank == 0 else (6, 5):
            (comm.recv if comm.rank else comm.send)(np.ones(tag), 1 - comm.rank, tag=tag)
        return [(event["operation"], event["count"], event["sequence"], event["awaited"]) for event in comm.events()]

    sent, received = pycoll.loopback.run(2, body)
    assert sent == [("send", 5, 1, 1), ("send", 6, 2, 1)] and received == [("recv", 6, 2, 0), ("recv", 5, 1, 0)]


def test_dropped_events_are_counted_and_totals_lose_none(monkeypatch):
    def body(comm):
        for _ in range(100):
            comm.allreduce(np.ones(3))
        metrics, events = comm.metrics(), comm.events()
        assert 10 <= len(events) == 100 - metrics["dropped_events"] < 100 == events[-1]["sequence"]
        (series,) = metrics["collectives"]
        assert (series["calls"], series["bytes"], series["size"]) == (100, 2400, 16)
        assert series["bus_bandwidth_gbs"] == pytest.approx(2400 / series["seconds"] / 1e9 * 4 / 3)
        for _ in range(12):
            with comm.dup() as brief:
                brief.barrier()
        assert comm.metrics()["operations"] == comm.stats()["operations"] + 12

    monkeypatch.setenv("PYCOLL_EVENTS", "10")
    pycoll.loopback.run(3, body)


def test_an_operation_under_way_says_whether_it_is_waited_for():
    def body(comm):
        if comm.rank == 0:
            first.append(comm)
            work = comm.barrier(wait=False)
            seen.wait(20)
            return work.wait()
        for blocked in (False, True):
            deadline = time.monotonic() + 20
            while [bool(event["blocked"]) for each in first for event in each.events()] != [blocked]:
                assert time.monotonic() < deadline
            seen.set()
        return comm.barrier()

    first, seen = [], threading.Event()
    pycoll.loopback.run(2, body)


def test_what_nobody_waits_for_is_not_exposed():
    def body(comm):
        work = comm.allreduce(np.ones(1000), wait=False)
        while not work.done():
            time.sleep(0.001)
        work.wait()
        assert comm.metrics()["exposed_seconds"] == 0 < comm.metrics()["communication_seconds"]
        comm.barrier()
        assert 0 < comm.metrics()["parallel_efficiency"] < 1

    pycoll.loopback.run(2, body)


@pytest.mark.parametrize(
    ("name", "options", "value"),
    [
        ("DistributedOptimizer", {"codec": "topk:0.1"}, "residual_norm"),
        ("DiLoCo", {"codec": "topk:0.1", "sync_every": 2}, "residual_norm"),
        ("ShardedOptimizer", {}, "accuracy"),
        ("PSOptimizer", {}, "staleness"),
    ],
)
def test_training_is_measured_without_a_line(name, options, value):
    def body(comm):
        model = torch.nn.Linear(64, 64)
        optimizer = getattr(pycoll, name)(torch.optim.SGD(model.parameters(), 0.1), model.named_parameters(), **options)
        for _ in range(6):
            model(torch.randn(8, 64)).sum().backward()
            optimizer.step()
        pycoll.trace.record(accuracy=torch.tensor(0.5))
        metrics = json.loads(json.dumps(comm.metrics()))
        assert metrics["steps"] == 6 and 0 < metrics["step_seconds"] < metrics["training_seconds"], metrics
        assert metrics["values"]["accuracy"] == 0.5 and 0 < metrics["communication_share"] <= 1
        assert metrics["values"][value] > 0 or value == "staleness"
        optimizer.close()

    run_group(2, body)


def test_threads_that_begin_together_install_one_hook():
    def register(hook):
        hooks.append(hook)
        time.sleep(0.05)  # The other thread gets its turn.

    def body(comm):
        sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook = register
        pycoll.runtime.monitor.torch_hooks._count_steps.__wrapped__.cache_clear()
        pycoll.loopback.run(2, lambda _: None)
        assert len(hooks) == 1

    hooks = []
    run_group(1, body)


def test_steps_are_counted_after_a_fork_and_after_an_optimizer_is_replaced():
    def stepped():
        optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), 0.1)
        optimizer.step()
        return optimizer

    def body(comm):
        first, second = stepped(), stepped()
        assert comm.metrics()["steps"] == 1
        del first
        second.step()
        assert comm.metrics()["steps"] == 2

    pycoll.runtime.monitor.torch_hooks.install()
    of_parent = stepped()
    for _ in range(9):
        of_parent.step()
    run_group(1, body)


def test_prometheus_is_served(monkeypatch):
    def body():
        os.environ["PYCOLL_METRICS"] = address = f"127.0.0.1:{free_port()}"
        pycoll.init().allreduce(np.ones(1000))
        pycoll.trace.step(accuracy=0.25, tokens=7)
        text = urllib.request.urlopen(f"http://{address}/metrics", timeout=10).read().decode()
        found = {each.name: each for family in text_string_to_metric_families(text) for each in family.samples}
        assert {"comm", "rank", "host", "collective", "size", "algo"} < found["pycoll_bus_bandwidth_gbs"].labels.keys()
        wanted = {"collective_bytes_total": 8000, "accuracy": 0.25, "value": 7, "steps_total": 1}
        assert {name: found[f"pycoll_{name}"].value for name in wanted} == wanted

    process = multiprocessing.get_context("fork").Process(target=body, daemon=True)
    monkeypatch.setattr(pycoll.comm.world, "_world", None)
    process.start()
    process.join(60)
    assert process.exitcode == 0


def test_opentelemetry():
    export = pytest.importorskip("opentelemetry.sdk.metrics.export")

    def body(comm):
        reader = export.InMemoryMetricReader()
        provider = sys.modules["opentelemetry.sdk.metrics"].MeterProvider([reader])
        pycoll.trace.OpenTelemetry(provider)
        for calls in (1, 2):
            comm.barrier()
            found = {each.name: each for each in reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics}
            (point,) = found["pycoll_collective_calls_total"].data.data_points
            assert (point.value, point.attributes["collective"]) == (calls, "barrier")

    pycoll.loopback.run(1, body)


def test_tensorboard(tmp_path):
    reading = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    from torch.utils.tensorboard import SummaryWriter

    def body(comm):
        with SummaryWriter(tmp_path) as writer:
            scalars = pycoll.trace.TensorBoard(writer, every=2)
            for step in range(1, 9):
                pycoll.trace.step(accuracy=step / 8)
                if step == 5:
                    scalars.close()

    pycoll.loopback.run(1, body)
    found = reading.EventAccumulator(str(tmp_path)).Reload()
    assert [(each.step, each.value) for each in found.Scalars("pycoll/accuracy")] == [(2, 0.25), (4, 0.5)]


def test_every_metric_is_documented():
    text = (Path(__file__).parents[3] / "docs" / "reference" / "tracing.md").read_text()
    assert not [name for name in METRICS if f"`{name}`" not in text]


def test_json_logs_have_a_line_an_event():
    program = "import numpy, pycoll; comm = pycoll.init(); comm.allreduce(numpy.ones(4)); comm.barrier()"
    env = os.environ | {"PYCOLL_LOG": "debug", "PYCOLL_LOG_FORMAT": "json"}
    done = run_command([sys.executable, "-c", program], env=env)
    lines = [json.loads(line) for line in done.stderr.splitlines()]
    assert all(list(line)[:2] == ["rank", "generation"] for line in lines)
    assert [(line["operation"], line["bytes"]) for line in lines if "comm" in line] == [
        ("allreduce", 32),
        ("barrier", 0),
    ]


@pytest.mark.parametrize("setting", ["EVENTS=0", "METRICS=host", "METRICS=:70000", "LOG_FORMAT=xml", "TIMELINE=/"])
def test_wrong_settings_are_named(setting, monkeypatch):
    name, value = f"PYCOLL_{setting}".split("=")
    monkeypatch.setenv(name, value)
    with pytest.raises(pycoll.InvalidArgument, match=name):
        pycoll.loopback.run(1, print)


def test_no_counter_falls():
    """Series are read while they are idle, and while another thread adds to them."""

    def counters():
        samples = samples_of(journal())
        return {(name, *labels.values()): n for name in samples if "_total" in name for labels, n in samples[name]}

    def body(comm):
        time.sleep(0.3 * comm.rank)
        comm.barrier()
        before = counters()
        for turn in range(300):
            works = [comm.allreduce(np.ones(1 << 16), wait=False) for _ in range(3 * (turn >= 200))]
            now = counters()
            assert not {key for key in before if now[key] < before[key]}
            before = now
            for work in works:
                work.wait()

    run_group(2, body)

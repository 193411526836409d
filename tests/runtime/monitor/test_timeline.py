"""Timelines: what is in them, what `pycoll timeline` says of them, and that other tools open them."""

import json
import os
import re
import shutil
import sys
from collections import Counter, defaultdict
from pathlib import Path

import numpy as np
import pytest
import torch
from support.launch import check_command, run_command, run_group
from support.namespaces import missing
from support.watching import CULPRIT, browser_page, command

import pycoll
from pycoll.cli.timeline import read
from pycoll.cli.timeline.summary import summarize

STEPS = 1000
JOB = f"""
import sys, time, numpy, pycoll
comm = pycoll.init()
x = numpy.ones(20_000, numpy.float32)
for step in range({STEPS}):
    time.sleep(0.003 * (comm.rank == 2))
    comm.allreduce(x, op="avg", codec=pycoll.Int8())
    pycoll.trace.step()
comm.sendrecv(x[:5], (comm.rank + 1) % 4, x[5:10], (comm.rank - 1) % 4)
comm.flight_record(sys.argv[1])
"""


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """The file, and what `pycoll run` has said. Rings are too small for all of it."""
    file = tmp_path_factory.mktemp("timeline") / "out.json.gz"
    options = ["--launcher", "env", "--env", "PYCOLL_EVENTS=500", "--timeline", file]
    done = command("run", "-n", 4, *options, sys.executable, "-c", JOB, file.with_name("flight"), timeout=300)
    assert done.returncode == 0, done
    return file, done.stderr


def test_all_ranks_are_in_one_file(job):
    events = read(job[0])["traceEvents"]
    sums = [event for event in events if event["name"] == "allreduce"]
    assert Counter(event["pid"] for event in sums) == dict.fromkeys(range(4), STEPS)
    wanted = {"Collective name": "allreduce", "In msg nelems": 20_000, "Process Group Ranks": "[0, 1, 2, 3]"}
    assert wanted.items() < sums[0]["args"].items() and len({e["args"]["Process Group Name"] for e in sums}) == 1
    rows = {event["args"]["name"].split()[0] for event in events if event["name"] == "thread_name"}
    assert rows == {"steps", "compute", "communication", "codec", "messages"}
    arrows = [(event["pid"], event["ph"]) for event in events if event["name"] == "message"]
    assert arrows == [end for rank in range(4) for end in (((rank - 1) % 4, "s"), (rank, "f"))]
    assert sum(event["name"] == "data" for event in events) > 12 * STEPS


def test_slices_nest(job):
    open_ends = defaultdict(list)
    for event in sorted((e for e in read(job[0])["traceEvents"] if e.get("dur")), key=lambda e: (e["ts"], -e["dur"])):
        ends = open_ends[event["tid"]]
        ends[:] = [end for end in ends if end > event["ts"]] + [event["ts"] + event["dur"]]
        assert event["ts"] >= 0 and ends[-1] == min(ends), event


def test_summary(job):
    summary = json.loads(command("timeline", "summary", "--json", job[0]).stdout)
    assert len(summary["steps"]) == STEPS and Counter(step["slowest"] for step in summary["steps"])[2] > STEPS / 2
    int8 = summary["codecs"]["int8 block 256"]
    assert int8["bytes"] == 4 * STEPS * 80_000 and 0.375 < int8["wire_bytes"] / int8["bytes"] < 0.4
    assert "exposed" in command("timeline", "summary", job[0]).stdout


def test_overlap_counts_each_moment_once():
    args = {"codec": "none", "bytes": 0, "wire_bytes": 0}
    spans = [("compute", 0, 4), ("compute", 9, 3), ("communication", 2, 5), ("communication", 3, 7)]
    events = [{"pid": 0, "name": "", "cat": c, "ts": at * 1e6, "dur": d * 1e6, "args": args} for c, at, d in spans]
    (rank,) = summarize({"traceEvents": events, "pycoll": {"ranks": [{"rank": 0}], "missing_ranks": []}})["ranks"]
    assert (rank["communication_seconds"], rank["exposed_seconds"], rank["overlap"]) == (8, 5, 3 / 8)


def test_five_lines_at_the_end(job):
    lines = job[1].splitlines()
    assert [line.split()[2] for line in lines] == ["where", "compute", "waiting", "wire", "codec"], lines
    assert f"4 ranks, {STEPS} steps" in lines[0] and "for rank 2 (" in lines[2], lines
    assert not command("run", "--quiet", sys.executable, "-c", "import pycoll; pycoll.init().barrier()").stderr


@pytest.mark.quick
def test_a_job_that_fails_has_one_too(tmp_path):
    command("run", "-n", 4, "--launcher", "env", "--timeline", tmp_path / "t.json", CULPRIT, "SIGKILL")
    assert "no events from rank 2\n" in command("timeline", "summary", tmp_path / "t.json").stdout


@pytest.mark.parametrize("launcher", ["env", "auto"])
def test_and_one_whose_first_rank_hangs(launcher, tmp_path):
    program = "import time, pycoll; c = pycoll.init(); time.sleep(60 * (c.rank == 0)); c.barrier(timeout=0.2)"
    command(
        "run", "--launcher", launcher, "--grace", 0, "--timeline", tmp_path / "t.json", sys.executable, "-c", program
    )
    assert [e["args"]["outcome"] for e in read(tmp_path / "t.json")["traceEvents"] if e["name"] == "barrier"] == [
        "failed"
    ]


def test_drops_are_marked_and_cost_no_other_communicator_anything(monkeypatch):
    def body(comm):
        comm.broadcast(np.ones(1))
        with comm.dup() as busy:
            for _ in range(100):
                busy.barrier()
        return comm.timeline()

    monkeypatch.setenv("PYCOLL_EVENTS", "31")
    names = Counter(event["name"] for event in pycoll.loopback.run(1, body)[0]["traceEvents"])
    assert (names["broadcast"], names["barrier"], names["events were dropped"]) == (1, 31, 1)


def test_on_demand_with_a_profile(tmp_path):
    def body(comm):
        with torch.profiler.profile() as profile, torch.profiler.record_function("around"):
            comm.allreduce(torch.ones(8, 8) @ torch.ones(8, 8))
        for wrong in ({"path": 3 if comm.rank else None}, {"path": tmp_path}, {"profile": "x"}):
            with pytest.raises(pycoll.InvalidArgument, match="timeline"):
                comm.timeline(**wrong)
        assert (comm.timeline(tmp_path / "t.json", profile=profile) is None) == bool(comm.rank)

    run_group(2, body)
    first = {event["name"]: event for event in reversed(read(tmp_path / "t.json")["traceEvents"]) if event["pid"] == 1}
    assert first["aten::mm"]["cat"] == "cpu_op"
    assert -1000 < first["allreduce"]["ts"] - first["around"]["ts"] < first["around"]["dur"] + 1000


def test_wrong_files_get_a_sentence(job, tmp_path):
    for name, content in (("cut.gz", job[0].read_bytes()[:999]), ("other.json", b"[]")):
        (tmp_path / name).write_bytes(content)
    os.mkfifo(tmp_path / "pipe")
    assert "wanted a regular file" in command("run", "--timeline", tmp_path / "pipe", "true").stderr
    for name in ("cut.gz", "other.json", "none"):
        done = command("timeline", "summary", tmp_path / name)
        assert done.returncode == 2 and re.fullmatch(f"pycoll timeline: .*{name}: .*\n", done.stderr), done


@pytest.mark.skipif(bool(missing()) or not Path("/proc/self/ns/time").exists(), reason="no namespaces")
def test_clocks_that_are_seconds_apart(tmp_path):
    program = "import pycoll; comm = pycoll.init(); [comm.barrier() for _ in range(50)]"
    apart = ["sh", "-c", f'exec unshare -fT --monotonic $((RANK * 7)) {sys.executable} -c "{program}"']
    done = command("run", "--launcher", "env", "--timeline", tmp_path / "t.json", *apart)
    assert done.returncode == 0, done
    trace = read(tmp_path / "t.json")
    offset, doubt = (trace["pycoll"]["ranks"][1][f"clock_{what}_us"] for what in ("offset", "uncertainty"))
    assert abs(offset + 7e6) <= doubt < 1e5
    spans = np.array([(e["ts"], e["ts"] + e["dur"]) for e in trace["traceEvents"] if e["name"] == "barrier"])
    spans = spans.reshape(2, 50, 2)
    assert (spans[:, :, 0].max(0) <= spans[:, :, 1].min(0) + doubt + 1).all()  # none leaves before the other has come


@pytest.mark.slow
def test_hta_reads_it(job, tmp_path):
    pytest.importorskip("hta")
    assert command("timeline", "split", job[0], tmp_path).returncode == 0
    program = f"""
from hta.trace_analysis import TraceAnalysis
whole = TraceAnalysis(trace_dir="{job[0].parent}").t
print((whole.get_trace(0)["name"] == whole.symbol_table.get_sym_id_map()["allreduce"]).sum())
print(TraceAnalysis(trace_dir="{tmp_path}").get_temporal_breakdown(False).set_index("rank")["compute_time(us)"][2])"""
    done = check_command([sys.executable, "-c", program], 300)
    count, compute = map(float, done.stdout.split()[-2:])
    assert count == 4 * STEPS
    assert compute / 1e6 == pytest.approx(summarize(read(job[0]))["ranks"][2]["compute_seconds"], rel=0.01)


@pytest.mark.slow
def test_speedscope_shows_it(job):
    index = Path(sys.prefix, "node_modules/speedscope/dist/release/index.html")
    if not index.exists():
        pytest.skip("no speedscope")
    with browser_page("speedscope") as page:
        page.goto(index.as_uri())
        page.set_input_files("input[type=file]", job[0])
        page.wait_for_selector("text=rank 0 on")
        for row in ("compute", "communication"):
            page.keyboard.press("n")
            page.wait_for_selector(f"text=/rank 0 on .*{row}/")


@pytest.mark.skipif(not shutil.which("trace_processor_shell"), reason="no trace processor of Perfetto's")
def test_perfetto_reads_it(job, tmp_path):
    counts = "(select count(*) from slice where name = 'allreduce'), (select count(*) > 0 from flow)"
    (tmp_path / "query").write_text(f"select {counts}, (select sum(value) from stats where severity = 'error')")
    said = check_command(["trace_processor_shell", "-q", tmp_path / "query", job[0]], 120).stdout
    assert said.split()[-1] == f"{4 * STEPS},1,0"


def test_fr_trace_reads_its_flight_record(job):
    line = [sys.executable, "-m", "torch.distributed.flight_recorder.fr_trace", job[0].with_name("flight"), "-j"]
    for words, listed in ((line, True), (line[:-1], False)):  # its entries; its complaints
        done = run_command(words, 120)
        assert done.returncode == 0 and ("all_reduce" in done.stderr + done.stdout) == listed, done

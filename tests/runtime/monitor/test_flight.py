"""Flight records: who writes them and when, and what `pycoll explain` and torch's fr_trace make of them."""

import json
import os
import pickle
import signal
import subprocess
import sys
import time

import numpy as np
import pytest
from support.launch import run_command
from support.waiting import Flags, until
from support.watching import CULPRIT, command, faulty_job, view_with

import pycoll
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.monitor import flight

HERE = next(f"culprit.py:{i}" for i, line in enumerate(CULPRIT.read_text().splitlines(), 1) if "# here" in line)


def verdict_of(folder):
    done = command("explain", "--json", folder)
    assert done.returncode == 0, done
    return json.loads(done.stdout)


def fail(how, folder, transport="shm"):
    grace = 3 if how == "timeout" else 60  # only a rank that hangs has to be ended
    options = ["--launcher", "env", "--transport", transport, "--grace", grace, "--env", "PYCOLL_HEARTBEAT=60"]
    done = command("run", "-n", 4, *options, "--flight-dir", folder, CULPRIT, how)
    assert done.returncode and f"pycoll explain {folder}\n" in done.stderr and "time went" not in done.stderr, done


@pytest.mark.sweep
@pytest.mark.parametrize("transport", ["shm", "tcp"])
@pytest.mark.parametrize(
    ("how", "kind", "evidence"),
    [
        ("mismatch", "mismatch", "rank 2 called allreduce f32[49999] sum at "),
        ("timeout", "hang", f": rank 2 is at {HERE}"),
        ("SIGKILL", "failure", "killed"),
        ("exception", "failure", "rank 2 ended with KeyError: 'label'"),
    ],
)
def test_a_failure_is_explained(how, kind, evidence, transport, tmp_path):
    fail(how, tmp_path, transport)
    assert len(list(tmp_path.glob("rank_*"))) == 4 - (how == "SIGKILL")
    verdict = verdict_of(tmp_path)
    assert (verdict["kind"], verdict["ranks"]) == (kind, [2]) and evidence in verdict["sentence"], verdict


# A rank is asked for its record when it has written its own and is about to end. The thread that answers has opened a
# file, and takes its time: until the process is gone, or waits for it.
ASKED_AT_THE_END = """
import os, sys, threading, time
from pathlib import Path

def ask():
    def open_slowly(path, mode="r", *more, **named):
        file = open_at_once(path, mode, *more, **named)
        if "w" in mode and path.parent == Path(os.environ[sys.argv[1]]):
            opened.set()
            time.sleep(float(sys.argv[2]))
        return file

    opened, open_at_once, Path.open = threading.Event(), Path.open, open_slowly
    journal().error += " again"
    answer = observer()._answer
    threading.Thread(target=answer, args=("record", b"1", True), daemon=True).start()
    assert opened.wait(60)
    if sys.argv[3] == "killed":
        os.kill(os.getpid(), 9)

import pycoll
from pycoll.runtime.environment import launcher
from pycoll.runtime.monitor.journal import journal
from pycoll.runtime.monitor.observer import observer
launcher.finalize = lambda *_: ask()  # what a rank does after its own record
pycoll.init()
raise KeyError("label")
"""


@pytest.mark.parametrize(
    "case", [("PYCOLL_RUN_DIR", 60, "killed"), ("PYCOLL_RUN_DIR", 0.5, "exits"), ("PYCOLL_FLIGHT_DIR", 0.5, "exits")]
)
def test_a_rank_that_ends_while_it_is_asked_for_its_record_spoils_no_file(case, tmp_path):
    options = ["--launcher", "env", "--flight-dir", tmp_path]
    done = command("run", "-n", 1, *options, sys.executable, "-c", ASKED_AT_THE_END, *case)
    assert f"pycoll explain {tmp_path}\n" in done.stderr and "AssertionError" not in done.stderr, done
    assert [file.name for file in tmp_path.iterdir()] == ["rank_0"]
    assert flight.read(tmp_path / "rank_0").error.endswith(" again")


def test_fr_trace_finds_the_mismatch(tmp_path, monkeypatch):
    monkeypatch.setenv("PYCOLL_FLIGHT_PREFIX", "nccl")
    fail("mismatch", tmp_path)
    line = [sys.executable, "-m", "torch.distributed.flight_recorder.fr_trace", tmp_path]
    done = run_command(line, 120)
    assert done.returncode == 0 and "SIZE_OR_SYNTAX_MISMATCH" in done.stderr and "nccl:all_reduce" in done.stderr, done


@pytest.mark.sweep
@pytest.mark.parametrize(("how", "ranks"), [("hang", [2]), ("message", [2]), ("deadlock", [3])])
def test_sigusr1_writes_records_and_the_job_goes_on(how, ranks, tmp_path):
    kind = how.replace("message", "hang")
    with faulty_job(how, "--flight-dir", tmp_path) as (job, mark):
        view_with(mark, kind, ranks)
        job.send_signal(signal.SIGUSR1)
        until(lambda: len(list(tmp_path.glob("rank_*"))) == 4)
        verdict = verdict_of(tmp_path)
        assert (verdict["kind"], verdict["ranks"]) == (kind, ranks) and job.poll() is None, verdict


def test_the_programs_own_handler_still_runs(tmp_path):
    program = """import os, signal, pycoll
signal.signal(signal.SIGUSR1, lambda *_: print("mine"))
pycoll.init()
os.kill(os.getpid(), signal.SIGUSR1)"""
    assert subprocess.check_output([sys.executable, "-c", program], timeout=60) == b"mine\n"


def test_children_of_multiprocessing_write_theirs(tmp_path):
    program = f"""import multiprocessing, numpy, pycoll
def be(rank):
    pycoll.init(30, rank=rank, size=2, address="127.0.0.1:{free_port()}").allreduce(numpy.ones(1 + rank))
for rank in range(2):
    multiprocessing.get_context("fork").Process(target=be, args=(rank,)).start()"""
    run_command([sys.executable, "-c", program], env=os.environ | {"PYCOLL_FLIGHT_DIR": str(tmp_path)})
    assert verdict_of(tmp_path)["kind"] == "mismatch"


def test_on_demand(tmp_path):
    calling = Flags()

    def body(comm):
        for step in range(20):
            if step == 19:  # The most recent straggler is named, and a busy machine can make a later one.
                calling.set(comm.rank)
                if comm.rank == 1:
                    calling.wait(0, 2)
                    time.sleep(1)
            comm.allreduce(np.ones(4))
        return comm.flight_record(tmp_path)

    pycoll.loopback.run(4, lambda comm: comm.flight_record(tmp_path))  # an earlier job's rank_3 stays
    assert command("explain", tmp_path).stdout.startswith("found no straggler or mismatched call")
    assert pycoll.loopback.run(3, body) == [tmp_path / f"rank_{rank}" for rank in range(3)]
    verdict = verdict_of(tmp_path)
    assert (verdict["ranks"], verdict["operation"]) == ([1], "allreduce f64[4] sum (operation 20)"), verdict
    assert command("explain", "--last", 2, tmp_path).stdout.count("(operation 19)") == 3


def test_nothing_in_a_record_is_run(tmp_path):
    class Harmful:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "harm"),)

    (tmp_path / "rank_0").write_bytes(pickle.dumps({"pycoll": Harmful()}))
    (tmp_path / "rank_1").write_bytes(b"")
    done = command("explain", tmp_path)
    assert done.returncode == 2 and done.stderr.count("skipping it") == 2 and not (tmp_path / "harm").exists(), done

"""How a program ends whose last snapshot has failed, or is still being written."""

import sys

import pytest
from support.launch import run_command, run_group

torch = pytest.importorskip("torch")
import pycoll  # noqa: E402
from pycoll.elastic.snapshot import writing  # noqa: E402

# Each way to end is a fork, so that torch is imported once.
PROGRAM = """
import atexit, gc, multiprocessing, os, sys, threading, time
atexit.register(print, "exit handler", end=", ")  # It comes after pycoll's.
import torch, pycoll
from pycoll.elastic.snapshot import writer, writing

def refuse(*_):
    raise OSError(28, "No space left on device")

def save(way):
    write_part = writing._write_part
    if "fails" in way:
        writing._write_part = refuse
    taken = pycoll.Snapshot(torch.nn.Linear(2, 2), directory=way)
    taken.save(1)
    if "handled" in way:
        try:
            taken.wait()
        except pycoll.Error:
            pass
    if "dropped" in way or "replaced" in way:
        taken._writer._thread.join()
    if "replaced" in way:
        writing._write_part = write_part
        pycoll.Snapshot(torch.nn.Linear(2, 2), directory=way).save(2)

def write_after_the_end(*_):
    writes.set()
    threading.main_thread().join(60)
    for _ in range(100):
        torch.ones(100, 100).sum()
        time.sleep(0.001)
    open("the writer has ended", "w").close()

for way in ("works", "fails", "fails, dropped", "fails, handled", "fails, replaced", "raises"):
    if not (child := os.fork()):
        if way == "raises":
            writes, writer.write = threading.Event(), write_after_the_end
            save(way)
            writes.wait(60)
            raise ValueError("the next batch is damaged")
        save(way)
        gc.collect()
        sys.exit()
    print(way, os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
for way in ("child works", "child fails"):
    child = multiprocessing.get_context("fork").Process(target=save, args=(way,))
    child.start()
    child.join()
    print(way, child.exitcode, flush=True)
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.cold  # It tests how Python itself ends.
def test_code_0_means_that_the_last_snapshot_is_there(tmp_path):
    done = run_command([sys.executable, "-c", PROGRAM], 300, cwd=tmp_path)
    ends = ["works 0", "fails 1", "fails, dropped 1", "fails, handled 0", "fails, replaced 0", "raises 1"]
    assert done.stdout.splitlines() == [*(f"exit handler, {end}" for end in ends), "child works 0", "child fails 1"], (
        done
    )
    assert sorted(path.parent.name for path in tmp_path.glob("*/000001-step-1")) == ["child works", "works"]
    assert "step 1 was not saved" in done.stderr and (tmp_path / "the writer has ended").exists()


@pytest.mark.parametrize("saves_again", [False, True])
def test_a_change_of_members_does_not_hide_that_the_last_snapshot_has_failed(tmp_path, monkeypatch, saves_again):
    def body(comm):
        taken = pycoll.Snapshot(torch.nn.Linear(2, 2), directory=tmp_path)
        with monkeypatch.context() as full:
            full.setattr(writing, "_write_part", None)
            taken.save(1)
            taken.move(comm)
        if saves_again:
            taken.save(2)
        else:
            with pytest.raises(pycoll.Error, match="step 1 was not saved"):
                taken.close()
        taken.close()

    run_group(1, body)

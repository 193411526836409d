"""A run deletes and resumes only its own snapshots."""

import os
import shutil
import signal
from contextlib import closing
from pathlib import Path

import pytest
from released import HERE, workloads
from support.growing_training import Program, run, torch
from support.launch import run_group
from support.snapshot_kills import Values

import pycoll
from pycoll.elastic.snapshot import peer_memory


def opened(folder, **options):
    return closing(pycoll.Snapshot(torch.nn.Linear(2, 2), directory=folder, **options))


def save(snapshot, *steps):
    for step in steps:
        snapshot.save(step)
    snapshot.wait()


def steps_in(folder):
    return sorted(int(path.name.rpartition("-")[2]) for path in folder.glob("*-step-*[0-9]"))


@pytest.mark.parametrize("encrypt", [None, workloads.KEY], ids=["plain", "encrypted"])
def test_runs_in_one_directory_keep_apart(tmp_path, encrypt):
    with opened(tmp_path, encrypt=encrypt) as long, opened(tmp_path, encrypt=encrypt) as trial:
        assert long.load() is None and trial.load() is None
        save(long, 700, 800)
        save(trial, 1, 2, 3)
        save(long, 900)
        save(trial, 4)
        assert steps_in(tmp_path) == [3, 4, 800, 900]
        assert (long.load(), trial.load()) == (900, 4)
    with opened(tmp_path, encrypt=encrypt) as resumed:
        with pytest.raises(pycoll.InvalidArgument, match="2 runs, which end with 000006-step-900, 000007-step-4; move"):
            resumed.load()
        for path in tmp_path.glob("*-step-?"):
            shutil.rmtree(path)
        assert resumed.load() == 900
        save(resumed, 1000)
    assert steps_in(tmp_path) == [900, 1000]


def test_a_new_snapshot_of_the_same_model_continues_its_run_at_later_steps(tmp_path):
    model = torch.nn.Linear(2, 2)
    for step in (10, 20, 30, 1):
        with closing(pycoll.Snapshot(model, directory=tmp_path, keep=1)) as taken:
            save(taken, step)
    assert steps_in(tmp_path) == [1, 30]


def test_a_run_whose_load_has_failed_deletes_nothing(tmp_path):
    with opened(tmp_path) as first:
        save(first, 100)
    with closing(pycoll.Snapshot(torch.nn.Linear(3, 3), directory=tmp_path, keep=1)) as other:
        with pytest.raises(RuntimeError, match="size mismatch"):
            other.load()
        save(other, 1, 2)
    assert steps_in(tmp_path) == [2, 100]


@pytest.mark.parametrize("sample", ["5ecfe665/encrypted", "snapshot-3/encrypted", "snapshot-3/plain"])
@pytest.mark.parametrize("loads", [False, True])
def test_a_stored_run_is_pruned_only_by_its_continuation(tmp_path, sample, loads):
    shutil.copytree(HERE / sample / "snapshots", tmp_path, dirs_exist_ok=True)

    def body(comm):
        model = torch.nn.ParameterList([torch.zeros(64)])
        with closing(pycoll.Snapshot(model, directory=tmp_path, encrypt=[workloads.KEY, "plain"])) as taken:
            if loads:
                assert taken.load() == 5 and model[0].tolist() == workloads.numbers(64, comm.rank).tolist()
            save(taken, 6, 7)

    run_group(2, body)
    assert steps_in(tmp_path) == [5, 6, 7][loads:]


def test_a_run_outlives_its_first_ranks(tmp_path):
    def body(comm, me, _):
        program = Program(comm, pycoll.DistributedOptimizer, width=30)
        with closing(pycoll.Snapshot(program.model, directory=tmp_path, comm=program.comm, keep=1)) as taken:
            if me == 0:
                save(taken, 1)
            program.train(3, 1)
            if me == 0:
                os.kill(os.getpid(), signal.SIGKILL)
            program.train(2, 1, lost=0)
            save(taken, 2)

    run(1, 2, body, lost=frozenset({0}))
    assert steps_in(tmp_path) == [2]


def test_another_run_leaves_the_only_copy_of_a_lost_nodes_part(tmp_path, monkeypatch):
    monkeypatch.setattr("pycoll.runtime.bootstrap.group.node_key", lambda: str(os.getpid()))
    monkeypatch.setattr(peer_memory, "MEMORY", Path("/proc/self/cwd/memory"))

    def body(comm):
        (tmp_path / f"node{comm.rank}" / "memory").mkdir(parents=True)
        os.chdir(tmp_path / f"node{comm.rank}")
        long, trial = (pycoll.Snapshot(data=Values(comm), directory="/proc/self/cwd/disk") for _ in range(2))
        save(long, 100)
        save(trial, 1, 2, 3)
        if comm.rank == 1:
            shutil.rmtree("disk")
        assert long.load() == 100

    run_group(2, body)

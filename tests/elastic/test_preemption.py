"""Snapshots in a job whose ranks come and go. tests/faults/preemption/ runs whole lives of such a job on hosts."""

import logging
import os
import shutil
import signal
import sys
import time
from pathlib import Path

import pytest
from support.growing_training import KINDS, Program, run, torch
from support.launch import run_command, run_group
from support.namespaces import missing
from support.snapshot_kills import Values

import pycoll
from pycoll import gossip
from pycoll.elastic.snapshot import peer_memory, snapshot  # noqa: F401 - imported once, before ranks are forked
from pycoll.elastic.snapshot.manifest import Manifest


def show_warnings():
    logging.getLogger("pycoll").addHandler(logging.StreamHandler(sys.stderr))  # pytest would keep them.


def names_in(folder):
    return sorted(path.name for path in folder.iterdir() if not path.name.endswith(".unfinished"))


def around_grow(program, before=lambda step: None, after=lambda step: None):
    """Both are called in each step, but not for the grow() with which a program begins."""
    grow, calls = program.handover.grow, []

    def both(step):
        calls.append(step)
        if len(calls) > 1:
            before(step)
        step = grow(step)
        if len(calls) > 1:
            after(step)
        return step

    program.handover.grow = both


@pytest.mark.sweep
@pytest.mark.parametrize("noticed_by", ["grow", "the optimizer"])
@pytest.mark.parametrize("kind", [2, 1, 3, 4, 5, 6])
def test_every_snapshot_loads_after_a_join_and_a_loss(tmp_path, kind, noticed_by):
    """Whichever communicator notices the loss first, the next save() comes before the other one does."""

    def body(comm, me, _):
        program = Program(comm, KINDS[kind][0], width=30, **KINDS[kind][1])
        taken = pycoll.Snapshot(program.model, program.optimizer, program.batches, tmp_path, program.comm, keep=9999)
        grown = []

        def before(step):
            grown.extend([step] * (len(program.members) == 3))
            if me == 0 and len(grown) == 3 and noticed_by == "grow":
                os.kill(os.getpid(), signal.SIGKILL)
            if len(grown) < 3 or noticed_by != "grow":
                taken.save(step)

        def after(step):
            if me == 0 and len(grown) == 3:
                os.kill(os.getpid(), signal.SIGKILL)
            if len(grown) >= 3 and noticed_by == "grow":
                taken.save(step)

        around_grow(program, before, after)
        program.train(2, 3, lost=0)
        taken.close()
        assert names_in(tmp_path)[-1].endswith(f"-step-{program.step}")

    run(2, 1, body, lost=frozenset({0}))
    manifests = {name: Manifest.parse(tmp_path / name / "manifest.json") for name in names_in(tmp_path)}
    assert {each.ranks for each in manifests.values()} == {2, 3}

    def load(comm):
        program = Program(comm, KINDS[kind][0], width=30, **KINDS[kind][1])
        for name in list(manifests)[-8:]:
            if manifests[name].ranks == comm.size or KINDS[kind][0] is not gossip.GossipOptimizer:
                taken = pycoll.Snapshot(program.model, program.optimizer, program.batches, tmp_path / name, comm)
                assert taken.load() == manifests[name].step

    run_group(2, load)


def test_a_newcomer_gets_what_only_the_snapshot_has(tmp_path):
    """Its own machine lacks the snapshot's files, and nothing that it saves before it has joined counts."""
    (tmp_path / "000001-step-7").mkdir()

    def body(comm, me, _):
        program, average = Program(comm, pycoll.DistributedOptimizer, width=30), torch.nn.Linear(1, 1)
        taken = pycoll.Snapshot(program.model, directory=tmp_path, comm=program.comm, average=average)
        torch.nn.init.constant_(average.weight, 5.0 * (me < 2))
        if me == 2:
            assert taken.load() is None
            taken.save(0)
        program.train(3, 2)
        assert average.weight.item() == 5 and program.comm.metrics()["steps"] == program.step
        taken.close()

    run(2, 1, body)
    assert names_in(tmp_path) == ["000001-step-7"]


def test_a_save_that_the_newcomer_misses_is_given_up(tmp_path):
    def body(comm, _me, _):
        show_warnings()
        program = Program(comm, pycoll.DistributedOptimizer, width=30)
        taken = pycoll.Snapshot(program.model, program.optimizer, directory=tmp_path, comm=program.comm)
        around_grow(program, after=taken.save)
        program.train(3, 3)
        taken.wait()
        assert taken.load() == program.step

    assert "without a rank that had just joined; call it before Handover.grow()" in run(2, 1, body)[0]


def test_survivors_save_without_a_handover(tmp_path):
    def body(comm):
        show_warnings()
        going, values = pycoll.ContinuingCommunicator(comm), Values(comm)
        taken = pycoll.Snapshot(data=values, directory=tmp_path, comm=going)
        if comm.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        taken.save(1)
        taken.save(2)  # The job has not noticed the loss yet.
        going.barrier()
        taken.save(3)
        taken.close()

    assert "step 1 was not saved" in run_group(3, body, killed={1})[0]
    assert [name.partition("-")[2] for name in names_in(tmp_path)] == ["step-3"]


@pytest.mark.parametrize("first", [float("nan"), float("-inf")])
def test_weights_that_are_not_finite_displace_no_good_snapshot(tmp_path, first):
    def body(comm):
        show_warnings()
        model = torch.nn.Linear(4, 4)
        model.register_buffer("mask", torch.tensor(float("-inf")))
        taken = pycoll.Snapshot(model, directory=tmp_path, keep=1)
        for step in range(1, 6):
            bad = first if step == 3 else float("nan")
            model.bias.data[1] = bad if step > 2 and comm.rank == 1 else step
            taken.save(step)
        assert taken.load() == 2 and model.bias[1] == 2
        assert names_in(tmp_path) == ["000002-step-2", "000005-step-5"]
        assert pycoll.Snapshot(model, directory=tmp_path / "000005-step-5").load() == 5
        model.bias.data[1] = 6
        taken.save(6)
        taken.close()

    said = run_group(2, body)[0]
    assert "'model.bias' is not finite at step 5, so 000002-step-2 is kept" in said
    assert "loading 000002-step-2" in said and names_in(tmp_path) == ["000006-step-6"]


def test_infinities_that_persist_without_nan_are_masks(tmp_path):
    def body(comm):
        model = torch.nn.ParameterList(torch.zeros(4) for _ in range(3))
        taken = pycoll.Snapshot(model, directory=tmp_path)
        taken.save(0)
        for step, pruned in enumerate(model, start=1):
            pruned.data[1] = float("-inf")
            taken.save(step)
        taken.close()
        assert pycoll.Snapshot(model, directory=tmp_path).load() == 3

    run_group(2, body)
    assert names_in(tmp_path) == ["000003-step-2", "000004-step-3"]


@pytest.mark.parametrize(("name", "bad"), [("bias", "nan"), ("bias", "inf"), ("weight", "nan")])
def test_infinite_weights_that_a_model_begins_with_are_no_divergence(tmp_path, name, bad):
    def body(comm):
        model = torch.nn.Linear(4, 4)
        with_finite_weights = pycoll.Snapshot(model, directory=tmp_path)
        with_finite_weights.save(1)
        with_finite_weights.close()
        model.weight.data[0, 0] = float("-inf")
        taken = pycoll.Snapshot(model, directory=tmp_path)
        taken.save(2)
        getattr(model, name).data[1] = float(bad)
        taken.save(3)
        assert taken.load() == 2
        taken.close()

    run_group(2, body)


@pytest.mark.parametrize("is_mask", [True, False])
def test_loaded_infinities_are_masks_unless_their_run_had_diverged(tmp_path, is_mask):
    def body(comm):
        model = torch.nn.Linear(4, 4)
        model.weight.data[0, 0] = float("-inf") if is_mask else 0
        first = pycoll.Snapshot(model, directory=tmp_path)
        model.weight.data[0, 0] = float("-inf")
        first.save(1)
        first.close()
        model = torch.nn.Linear(4, 4)
        resumed = pycoll.Snapshot(model, directory=tmp_path)
        assert resumed.load() == 1
        model.weight.data[0, 0] = 0
        resumed.save(2)
        model.weight.data[0, 0] = float("-inf")
        resumed.save(3)
        assert resumed.load() == (3 if is_mask else 2)
        resumed.close()

    run_group(2, body)


def test_a_snapshot_is_made_before_the_weights_have_values(tmp_path):
    def body(comm):
        pycoll.Snapshot(torch.nn.LazyLinear(4), directory=tmp_path).close()

    run_group(1, body)


def test_a_damaged_snapshot_displaces_no_good_one(tmp_path):
    def body(comm):
        taken = pycoll.Snapshot(torch.nn.Linear(4, 4), directory=tmp_path)
        taken.save(1)
        taken.save(2)
        taken.wait()
        (tmp_path / "000002-step-2" / "__0_0.distcp").write_bytes(b"")
        assert taken.load() == 1
        taken.save(3)
        taken.close()

    run_group(1, body)
    assert names_in(tmp_path) == ["000001-step-1", "000002-step-2", "000003-step-3"]


@pytest.mark.parametrize(("closes", "nodes"), [(True, 3), (False, 2)])
def test_a_stopped_job_can_lose_a_machine(tmp_path, monkeypatch, closes, nodes):
    """Each rank is a node. After close() the others may even reboot, and the last one of two resumes alone."""
    monkeypatch.setattr("pycoll.runtime.bootstrap.group.node_key", lambda: str(os.getpid()))
    monkeypatch.setattr(peer_memory, "MEMORY", Path("/proc/self/cwd/memory"))

    def begin(comm):
        (tmp_path / f"node{comm.rank}" / "memory").mkdir(parents=True, exist_ok=True)
        os.chdir(tmp_path / f"node{comm.rank}")
        values = Values(comm)
        return values, pycoll.Snapshot(data=values, directory="/proc/self/cwd/disk")

    def stop(comm):
        values, taken = begin(comm)
        values.step = 7
        taken.save(7)
        taken.close() if closes else taken.wait()

    def resume(comm):
        values, taken = begin(comm)
        assert (taken.load(), values.step) == (7, 7)

    run_group(nodes, stop)
    assert bool(list(tmp_path.glob("node?/memory/*"))) != closes
    shutil.rmtree(tmp_path / "node1")
    run_group(3 if closes else 1, resume)


def test_the_writers_waiting_is_not_the_programs(tmp_path):
    def body(comm):
        taken = pycoll.Snapshot(torch.nn.Linear(4, 4), directory=tmp_path)
        before = comm.metrics()
        time.sleep(0.05 * comm.rank)
        taken.save(1)
        taken.wait()
        assert comm.metrics()["operations"] > before["operations"]
        assert comm.metrics()["exposed_seconds"] == before["exposed_seconds"]

    run_group(2, body)


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.cold  # The campaign sends signals to processes by their ids, and has a fork server of its own.
def test_drawn_lives():
    pytest.importorskip("sklearn")
    pytest.importorskip("prometheus_client")
    line = [sys.executable, "-m", "faults.preemption", "--first", "1", "--lives", "2"]
    done = run_command(line, 600, cwd=Path(__file__).parents[1])
    assert done.returncode == 0 and "0 of 2 lives broke a rule" in done.stdout, done

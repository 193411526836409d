"""Snapshots: workers/snapshots.py; and what happens to them when ranks, nodes, or all processes are lost."""

import errno
import logging
import os
import shutil
import signal
import sys
import tempfile
from functools import partial
from pathlib import Path

import pytest
from support.launch import run_group
from support.starts import Start, over_ranks

torch = pytest.importorskip("torch")
from support.snapshot_kills import Values, kills  # noqa: E402

import pycoll  # noqa: E402
from pycoll.elastic.snapshot import peer_memory, snapshot, transfer  # noqa: E402, F401 - imported once, before ranks are forked
from pycoll.runtime.membership.replicas import keepers  # noqa: E402


@over_ranks(Start("fork", 3, "snapshots").slow())
def test_snapshots(start, case):
    start.check(case)


def network():
    torch.manual_seed(1)
    return torch.nn.Sequential(torch.nn.Linear(16, 40), torch.nn.Tanh(), torch.nn.Linear(40, 3))


def learn(model, optimizer, steps=3):
    """Each step's data are the same on all ranks, so that any number of them comes to the same."""
    for step in range(steps):
        optimizer.zero_grad()
        x = torch.randn(8, 16, generator=torch.Generator().manual_seed(step))
        model(x).square().mean().backward()
        optimizer.step()


WRAPPERS = {
    "torch": lambda optimizer, model: optimizer,
    "distributed": lambda optimizer, model: pycoll.DistributedOptimizer(optimizer, model.named_parameters()),
    "sharded": lambda optimizer, model: pycoll.ShardedOptimizer(optimizer, model.named_parameters()),
}


@pytest.mark.slow
@pytest.mark.parametrize(("saved", "loaded"), [(2, 3), (3, 1)])
def test_loads_with_another_number_of_ranks(tmp_path, saved, loaded):
    """Whatever kept the state then and keeps it now, training goes on as it would have."""
    expected = network()
    learn(expected, torch.optim.AdamW(expected.parameters()), 3)

    def save(comm):
        for kind, wrap in WRAPPERS.items():
            model = network()
            optimizer = wrap(torch.optim.AdamW(model.parameters()), model)
            learn(model, optimizer, 3)
            taken = pycoll.Snapshot(model, optimizer, pycoll.data.Batches(40, 10), tmp_path / kind)
            taken.save(3)
            taken.close()

    def load(comm):
        one = network()
        plain = torch.optim.AdamW(one.parameters())
        learn(one, plain, 3)
        learn(one, plain, 2)
        for kind in WRAPPERS:
            for other, wrap in WRAPPERS.items():
                model = network()
                optimizer = wrap(torch.optim.AdamW(model.parameters()), model)
                taken = pycoll.Snapshot(model, optimizer, pycoll.data.Batches(40, 10), tmp_path / kind)
                assert taken.load() == 3
                learn(model, optimizer, 2)
                for p, q in zip(model.parameters(), one.parameters(), strict=True):
                    assert (p - q).abs().max() < 1e-6, (kind, other)  # means of equal gradients are rounded
                taken.close()

    run_group(saved, save)
    run_group(loaded, load)


@pytest.mark.parametrize("kind", [pycoll.DistributedOptimizer, partial(pycoll.DiLoCo, sync_every=2)])
def test_residuals_of_ranks_that_are_gone_are_taken_over(tmp_path, kind):
    """The mean of what error feedback has not sent is the same on 4 ranks and then on 2."""

    def total(comm, optimizer):
        return comm.allreduce(torch.cat([residual.double().reshape(-1) for residual in optimizer.residuals()]), "avg")

    def make(comm):
        model = torch.nn.Linear(64, 64)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        return model, kind(optimizer, model.named_parameters(), codec=pycoll.TopK(0.05))

    def save(comm):
        model, optimizer = make(comm)
        for _ in range(3):
            optimizer.zero_grad()
            model(torch.randn(4, 64) + comm.rank).square().mean().backward()
            optimizer.step()
        taken = pycoll.Snapshot(model, optimizer, directory=tmp_path / "snapshots")
        taken.save(3)
        taken.close()
        left = total(comm, optimizer)
        if comm.rank == 0:
            torch.save(left, tmp_path / "left.pt")

    def load(comm):
        model, optimizer = make(comm)
        taken = pycoll.Snapshot(model, optimizer, directory=tmp_path / "snapshots")
        taken.load()
        left = torch.load(tmp_path / "left.pt")
        assert left.abs().max() > 0
        assert (total(comm, optimizer) - left).abs().max() < 1e-6 * left.abs().max()
        taken.close()

    run_group(4, save)
    run_group(2, load)


# ---- What is lost


@pytest.mark.slow
def test_kill_at_random_moments():
    """All ranks end by kill -9, wherever they are: what loads is the last complete snapshot. bench/run.py snapshots
    does it on a disk, more often; in memory nothing waits for a disk, and moments are spread over all the rest."""
    with tempfile.TemporaryDirectory(prefix="pycoll-test-", dir="/dev/shm") as folder:
        ended = list(kills(Path(folder), 20, seed=1))
    assert len(ended) == 20
    assert [kill for kill in ended if not kill.right] == []
    assert ended[-1].loaded > 5  # they got on


def test_a_rank_that_dies_leaves_the_one_before(tmp_path):
    def body(comm):
        model = torch.nn.Linear(2000, 1000)
        taken = pycoll.Snapshot(model, directory=tmp_path / "snapshots")
        taken.save(1)
        taken.wait()
        if comm.rank == 1:
            taken.save(2)
            os.kill(os.getpid(), signal.SIGKILL)
        with pytest.raises(pycoll.PeerFailed, match=r"step 2 was not saved, .* is unchanged: .*rank 1 .* was killed"):
            taken.save(2)
            taken.save(3)
        with pytest.raises(pycoll.PeerFailed, match="rank 1"):
            taken.save(4)
            taken.wait()

    run_group(3, body, killed={1})
    found = [path.name for path in (tmp_path / "snapshots").iterdir() if path.suffix != ".unfinished"]
    assert found == ["000001-step-1"]


def test_each_part_is_kept_on_another_node():
    assert keepers([0, 0, 1]) == [2, 2, 0] and keepers([0, 0, 0]) == [1, 2, 0]
    assert keepers([0, 1, 0, 1, 2]) == [1, 4, 3, 4, 0]


@pytest.mark.slow
def test_a_lost_node_is_replaced_from_the_memory_of_another(tmp_path, monkeypatch):
    """Each rank is a node with a disk and a memory of its own. One of them is replaced by an empty one."""
    monkeypatch.setattr("pycoll.runtime.bootstrap.group.node_key", lambda: str(os.getpid()))
    monkeypatch.setattr(peer_memory, "MEMORY", Path("/proc/self/cwd/memory"))
    disk = "/proc/self/cwd/disk"  # the same path on all ranks, and on each another folder

    def on_node(body, ends_well=False):
        def run(comm):
            node = tmp_path / f"node{comm.rank}"
            (node / "memory").mkdir(parents=True, exist_ok=True)
            os.chdir(node)
            logging.getLogger("pycoll").addHandler(logging.StreamHandler(sys.stderr))  # pytest would keep it
            values = Values(comm)
            taken = pycoll.Snapshot(data=values, directory=disk)
            body(values, taken)
            if ends_well:
                taken.close()

        return run

    def save(values, taken, has_room=True):
        taken.load()
        if not has_room:
            monkeypatch.setattr(transfer, "_allocate", refuse)
        for values.step in (1, 2, 3):
            taken.save(values.step)
        taken.wait()

    def load(step):
        def body(values, taken):
            assert (taken.load(), values.step) == (step, step or 0)

        return on_node(body)

    def refuse(path, nbytes):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def rename(nodes, old, new):
        for node in nodes:
            (tmp_path / f"node{node}" / "disk" / old).rename(tmp_path / f"node{node}" / "disk" / new)

    run_group(3, on_node(save))
    rename((0, 1, 2), "000003-step-3", "000003-step-3.unfinished")  # all ended before any could give the name
    run_group(3, load(2))
    run_group(3, on_node(save))
    name = "000006-step-3"
    parts = [sorted(path.name for path in tmp_path.glob(f"node{n}/disk/{name}/__*")) for n in range(3)]
    assert parts == [["__0_0.distcp"], ["__1_0.distcp"], ["__2_0.distcp"]]
    shutil.rmtree(tmp_path / "node1")
    run_group(3, load(3))
    assert not (tmp_path / "node1" / "disk").exists()  # loading writes nothing there
    # Once a node has given the name, all had written, also those that ended before they could give it.
    rename((0,), name, f"{name}.unfinished")
    run_group(3, load(3))
    assert len(list(tmp_path.glob(f"node?/disk/{name}"))) == 1
    output = "".join(run_group(3, on_node(partial(save, has_room=False))))
    assert "rank 0's part has no copy in memory: rank 1 cannot store it" in output
    run_group(3, load(3))
    # Disks that were emptied begin anew, whatever memory has; and it is given back when all end well.
    for node in range(3):
        shutil.rmtree(tmp_path / f"node{node}" / "disk")
    run_group(3, load(None))
    assert len(list(tmp_path.glob("node?/memory/*"))) == 3
    run_group(3, on_node(save, ends_well=True))
    assert list(tmp_path.glob("node?/memory/*")) == []

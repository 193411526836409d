"""Snapshots are read without a trace, and a run that resumes from one is the uninterrupted run to the bit."""

import importlib
import json
import random
import shutil
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
from torch.utils.data import DataLoader  # noqa: E402

import pycoll  # noqa: E402
from pycoll.elastic.snapshot import folder, snapshot  # noqa: E402

importlib.import_module("torch._dynamo")  # a process's first optimizer does, for seconds: once for all ranks


class Augmented(torch.utils.data.Dataset):
    def __getitem__(self, i: int) -> torch.Tensor:
        return torch.rand(4) + i / 20 + random.random() + np.random.random()


def train(path: Path, steps: int, options: dict[str, Any] | None, passes: int) -> torch.Tensor:
    """Until `steps` batches are taken, of which an epoch has 4."""
    for seed in (torch.manual_seed, random.seed, np.random.seed):
        seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.3), torch.nn.Linear(8, 1))
    optimizer = pycoll.DistributedOptimizer(torch.optim.AdamW(model.parameters(), 0.01))
    scaler, batches = torch.amp.GradScaler("cpu", growth_interval=2), pycoll.data.Batches(16, 4)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer.optimizer, 0.9)
    loader = batches if options is None else DataLoader(Augmented(), batch_sampler=batches, **options)
    saved = pycoll.Snapshot(model, optimizer, batches, path, scaler=scaler, schedule=schedule)
    step = saved.load() or 0
    while step < steps:
        for x in loader:
            step += 1
            with optimizer.no_sync() if step % passes else nullcontext():
                scaler.scale(model(torch.rand(2, 4) + x[0]).square().mean()).backward()
            if step % passes == 0:
                optimizer.synchronize()
                scaler.step(optimizer)
                scaler.update()
                schedule.step()
                optimizer.zero_grad()
            if step == steps:
                break
    saved.save(step)
    saved.close()
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("ranks", "options", "passes"),
    [
        (1, None, 1),
        (2, {}, 3),
        (1, {"num_workers": 1, "multiprocessing_context": "fork"}, 1),
        (1, {"num_workers": 2, "persistent_workers": True, "multiprocessing_context": "fork"}, 1),
    ],
)
def test_a_run_resumes_to_the_bit(tmp_path: Path, ranks: int, options: dict[str, Any] | None, passes: int) -> None:
    def body(_: pycoll.Communicator) -> None:
        for steps in (0, 2, 4, 7):
            train(tmp_path / "cut", steps, options, passes)
        assert torch.equal(train(tmp_path / "cut", 9, options, passes), train(tmp_path / "whole", 9, options, passes))

    run_group(ranks, body)


def save(path: Path, *steps: int) -> None:
    taken = pycoll.Snapshot(torch.nn.Linear(2, 2), directory=path)
    taken.load()
    for step in steps:
        taken.save(step)
    taken.close()


def load(path: Path) -> int | None:
    taken = pycoll.Snapshot(torch.nn.Linear(2, 2), directory=path)
    try:
        return taken.load()
    finally:
        taken.close()


def test_reading_changes_nothing(tmp_path: Path) -> None:
    def listing() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in (tmp_path, *tmp_path.rglob("*"))}

    save(tmp_path / "first", 1, 2)
    moved = (tmp_path / "first").rename(tmp_path / "moved")
    shutil.copytree(moved / "000002-step-2", tmp_path / "best")
    (moved / "000003-step-3.unfinished").mkdir()
    (moved / "000002-step-2" / "__0_0.distcp").write_text("")
    before = listing()
    assert [load(tmp_path / name) for name in ("moved", "best", "missing")] == [1, 2, None]
    assert listing() == before


def test_a_writer_removes_only_what_nobody_writes(tmp_path: Path) -> None:
    other = folder.Folder(pycoll.init(), tmp_path, 2)
    other.begin("000001-step-1")
    (tmp_path / "000002-step-2.unfinished").mkdir()
    save(tmp_path, 3)
    other.end()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["000001-step-1.unfinished", "000003-step-3"]


@pytest.mark.parametrize(("where", "name", "step"), [("snapshot", "Saved", 1), ("loading", "_read_manifest", 3)])
def test_a_writer_prunes_meanwhile(tmp_path: Path, monkeypatch: Any, where: str, name: str, step: int) -> None:
    module = importlib.import_module(f"pycoll.elastic.snapshot.{where}")

    def late(*given: Any) -> Any:
        monkeypatch.undo()
        save(tmp_path, 2, 3)
        return getattr(module, name)(*given)

    save(tmp_path, 1)
    monkeypatch.setattr(module, name, late)
    assert load(tmp_path) == step


def test_a_newer_snapshot_is_neither_skipped_nor_removed(tmp_path: Path) -> None:
    taken = pycoll.Snapshot(torch.nn.Linear(2, 2), directory=tmp_path)
    taken.save(1)
    taken.save(2)
    taken.wait()
    manifest = tmp_path / "000002-step-2" / "manifest.json"
    manifest.write_text(json.dumps({"format": 4}))
    with pytest.raises(pycoll.InvalidArgument, match=f"{manifest} has version 4"):
        load(tmp_path)
    for step in (3, 4, 5):
        taken.save(step)
    taken.close()
    assert manifest.exists() and load(tmp_path) == 5


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('{"format": 1, "st', "is truncated"),
        pytest.param("[" * 100_000, "nests arrays", id="deep"),
        pytest.param(" " * (17 << 20), "more than the limit", id="huge"),
        ("[]", "holds a list"),
        ('{"format": "1"}', "its version is '1'"),
        ('{"format": 1, "step": 1, "ranks": 0}', '"ranks" is 0'),
        ('{"format": 1, "step": 1, "ranks": 1, "files": []}', '"files" is not a table'),
    ],
)
def test_a_damaged_manifest_is_named(tmp_path: Path, text: str, cause: str) -> None:
    save(tmp_path, 1)
    (tmp_path / "000001-step-1" / "manifest.json").write_text(text)
    with pytest.raises(pycoll.Error, match=f"000001-step-1/manifest.json .*{cause}"):
        load(tmp_path)


def test_a_rank_that_does_not_save_is_named(tmp_path: Path) -> None:
    def body(comm: pycoll.Communicator) -> None:
        taken = snapshot.Snapshot(torch.nn.Linear(2, 2), directory=tmp_path, timeout=1)
        if comm.rank == 0:
            taken.save(1)
            with pytest.raises(pycoll.Timeout, match=r"all ranks must call save\(\).*rank 1"):
                taken.wait()
        comm.barrier()

    run_group(2, body)


def test_float8_is_saved_and_meta_is_refused(tmp_path: Path) -> None:
    model = torch.nn.Linear(2, 2).requires_grad_(False).to(torch.float8_e4m3fn)
    taken, before = pycoll.Snapshot(model, directory=tmp_path), model.weight.float()
    taken.save(1)
    model.weight.zero_()
    assert taken.load() == 1 and torch.equal(model.weight.float(), before)
    taken.close()
    for kind in (pycoll.Snapshot, pycoll.Handover):
        with pytest.raises(pycoll.InvalidArgument, match="'weight' of model is on the meta device"):
            kind(torch.nn.Linear(2, 2, device="meta"))

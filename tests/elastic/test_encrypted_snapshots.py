"""Snapshot(encrypt=): docs/reference/security.md."""

import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
from support.tampering import KEY, KINDS, Weights, fix_checksums, sweep  # noqa: E402

import pycoll  # noqa: E402
from pycoll import cli  # noqa: E402
from pycoll.elastic.snapshot import peer_memory, rekeying, snapshot  # noqa: E402

OTHER = bytes(range(1, 33))


def save(folder: Path, encrypt: Any, *steps: int, elements: int = 10_000) -> None:
    weights = Weights(elements=elements)
    taken = pycoll.Snapshot(data=weights, directory=folder, encrypt=encrypt)
    taken.load()
    for weights.step in steps:
        taken.save(weights.step)
    taken.close()


def load(folder: Path, encrypt: Any, elements: int = 10_000) -> int | None:
    weights = Weights(elements=elements)
    taken = pycoll.Snapshot(data=weights, directory=folder, encrypt=encrypt)
    try:
        step = taken.load()
    finally:
        taken.close()
    assert weights.step == (step or 0)
    return step


def contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def steps_in(folder: Path) -> list[int]:
    return [int(path.name.rpartition("-")[2]) for path in sorted(folder.iterdir())]


def test_tensors_of_several_segments_come_back_and_no_file_shows_them(tmp_path: Path) -> None:
    known = [b"secret_layer", (torch.arange(100, 104) * 3).numpy().tobytes(), b"torch", KEY, KEY.hex().encode()]
    for name, encrypt, shown in (("plain", None, known[:3]), ("encrypted", KEY, [])):
        save(tmp_path / name, encrypt, 3, elements=400_000)
        assert load(tmp_path / name, encrypt, 400_000) == load(tmp_path / name / "000001-step-3", encrypt, 400_000) == 3
        assert [text for text in known if any(text in each for each in contents(tmp_path / name).values())] == shown


def test_every_alteration_is_found(tmp_path: Path) -> None:
    assert sweep(tmp_path, 120, seed=0) == (dict.fromkeys(KINDS, 30), [])


def test_each_kind_of_damage_has_its_sentence(tmp_path: Path) -> None:
    save(tmp_path, KEY, 1)
    place = tmp_path / "000001-step-1"
    part, table, genuine = place / "__0_0.distcp", place / ".metadata", contents(tmp_path)
    data = genuine[part]
    reordered = data[:56] + data[16456:32856] + data[56:16456] + data[32856:]
    for files, forges, sentence in (
        ({part: data[:-1]}, False, "distcp is truncated: it has"),
        ({part: reordered}, False, "distcp is damaged: its bytes were changed, reordered"),
        ({part: genuine[table], table: data}, False, "has the content of .*: files were swapped"),
        ({part: reordered}, True, "manifest.json is damaged: it was changed by somebody who does not have the key"),
    ):
        for path, content in (genuine | files).items():
            path.write_bytes(content)
        if forges:
            fix_checksums(place)
        with pytest.raises(pycoll.Error, match=sentence):
            load(tmp_path, KEY)


def test_an_old_snapshot_cannot_pose_as_the_newest(tmp_path: Path, caplog: Any) -> None:
    save(tmp_path, KEY, 1, 2)
    (tmp_path / "000001-step-1").rename(tmp_path / "000003-step-3")
    assert load(tmp_path, KEY) == 2
    assert "belongs to 000001-step-1: snapshots were renamed or reordered" in caplog.text


def test_a_file_that_changes_after_its_check_is_refused(tmp_path: Path, monkeypatch: Any) -> None:
    def late(found: Any) -> Any:
        with (found.path / "__0_0.distcp").open("r+b") as file:
            file.seek(20_000)
            file.write(bytes(100))
        monkeypatch.undo()
        return snapshot.Saved(found)

    save(tmp_path, KEY, 1)
    monkeypatch.setattr(snapshot, "Saved", late)
    with pytest.raises(pycoll.InvalidArgument, match="distcp is damaged"):
        load(tmp_path, KEY)


@pytest.mark.parametrize(
    ("encrypt", "sentence"), [(OTHER, "the key is wrong"), (None, "no key was given")], ids=["wrong", "none"]
)
def test_without_its_key_a_snapshot_is_neither_skipped_nor_removed(tmp_path: Path, encrypt: Any, sentence: str) -> None:
    save(tmp_path, encrypt, 1)
    weights = Weights()
    taken = pycoll.Snapshot(data=weights, directory=tmp_path, encrypt=encrypt)
    assert taken.load() == 1
    save(tmp_path, [KEY, encrypt or "plain"], 2)
    with pytest.raises(pycoll.InvalidArgument, match=f"000002-step-2 is encrypted with key [0-9a-f]+, and {sentence}"):
        load(tmp_path, encrypt)
    for weights.step in (3, 4, 5):
        taken.save(weights.step)
    taken.close()
    assert steps_in(tmp_path) == [2, 4, 5]


def test_plain_snapshots_are_read_only_if_asked_for(tmp_path: Path) -> None:
    save(tmp_path, None, 1)
    with pytest.raises(pycoll.InvalidArgument, match=r'is not encrypted.*encrypt=\[key, "plain"\]'):
        load(tmp_path, KEY)
    assert load(tmp_path, [KEY, "plain"]) == 1
    save(tmp_path, [KEY, "plain"], 2, 3)
    assert steps_in(tmp_path) == [2, 3] and load(tmp_path, KEY) == load(tmp_path, ["plain", OTHER, KEY]) == 3


def test_a_change_of_key_leaves_the_data_and_can_be_repeated(tmp_path: Path, monkeypatch: Any, capsys: Any) -> None:
    old, new, folder = str(tmp_path / "old.key"), str(tmp_path / "new.key"), tmp_path / "snapshots"
    assert cli.main(["keys", "data", old]) == cli.main(["keys", "data", new]) == 0
    save(folder, old, 1, 2)
    before, rekey = contents(folder), ["keys", "rekey", str(folder), "--old", old, "--new", new]
    with monkeypatch.context() as crash, pytest.raises(KeyboardInterrupt):
        crash.setattr(rekeying, "sync", lambda _: (_ for _ in ()).throw(KeyboardInterrupt))
        cli.main(rekey)
    assert load(folder / "000001-step-1", new) == 1 and load(folder, [new, old]) == 2
    assert cli.main(rekey) == 0 and "step-1: already has key" in capsys.readouterr().out
    assert [path.name for path, now in contents(folder).items() if now != before[path]] == ["manifest.json"] * 2
    assert load(folder, new) == 2
    with pytest.raises(pycoll.InvalidArgument, match="the key is wrong"):
        load(folder, old)
    assert cli.main(["keys", "rekey", str(folder), "--old", old, "--new", old]) == 2
    assert "2 of 2 are unchanged" in capsys.readouterr().err


def test_ranks_compare_keys_and_a_lost_node_is_replaced(tmp_path: Path, monkeypatch: Any) -> None:
    """Each rank is a node with a disk and a memory of its own."""
    monkeypatch.setattr("pycoll.runtime.bootstrap.group.node_key", lambda: str(os.getpid()))
    monkeypatch.setattr(peer_memory, "MEMORY", Path("/proc/self/cwd/memory"))

    def body(comm: pycoll.Communicator) -> None:
        node = tmp_path / f"node{comm.rank}"
        (node / "memory").mkdir(parents=True)
        os.chdir(node)
        for other in (OTHER, None):
            with pytest.raises(pycoll.MismatchError, match=r"encrypt is (key \w{16}|plain) on rank 1, but key \w{16} "):
                pycoll.Snapshot(directory=tmp_path, encrypt=[KEY, other][comm.rank])
        weights = Weights(comm.rank)
        taken = pycoll.Snapshot(data=weights, directory="/proc/self/cwd/disk", encrypt=KEY)
        weights.step = 5
        taken.save(5)
        taken.wait()
        assert contents(node / "memory") and not any(b"torch" in each for each in contents(node).values())
        if comm.rank == 1:
            shutil.rmtree(node / "disk")
        weights.step = 0
        assert taken.load() == weights.step == 5
        taken.close()

    run_group(2, body)

"""The causes that errors give for files that are newer, malformed or far too large, and the edits that are allowed."""

import bz2
import gzip
import io
import json
import pickle
import random
import runpy
import struct
import sys
import zipfile
from pathlib import Path

import numpy as np
import pytest

import pycoll
from pycoll import cli, mapreduce
from pycoll.base import checksums, files
from pycoll.cli import tune
from pycoll.runtime.environment.tuning import load_rules
from pycoll.runtime.monitor import flight, timeline


@pytest.fixture
def command(capsys):
    return lambda *words: (cli.main(list(map(str, words))), *capsys.readouterr())


@pytest.fixture
def records(tmp_path):
    def body(comm):
        for _ in range(3):
            comm.allreduce(np.ones(4))
        return comm.flight_record(tmp_path / "flight")

    return pycoll.loopback.run(2, body)


def rewrite(path, packed):
    path.write_bytes(pickle.dumps({"pycoll": packed}))


def test_text_files(tmp_path):
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32", "cp1252"):
        (tmp_path / "a").write_bytes("Büro\r\na\rb\n".encode(encoding))
        assert files.read_text("run", tmp_path / "a") == "Büro\na\nb\n"
    with pytest.raises(pycoll.InvalidArgument, match="a has more than the limit of 5 bytes"):
        files.read_text("run", tmp_path / "a", limit=5)
    for data, cause in (
        (b"\xff\xfea\0b", "begins as UTF-16-LE but is invalid at byte 4"),
        (bytes(64), "has NUL bytes"),
        (b"host\0", "has NUL bytes"),
    ):
        (tmp_path / "a").write_bytes(data)
        with pytest.raises(pycoll.InvalidArgument, match=f"a {cause}"):
            files.read_text("run", tmp_path / "a")


@pytest.mark.parametrize("text", ["Zoë\n", "# Åse\na:2\nb:2\n", "a"])
def test_short_texts_that_statistical_detection_misreads(text):
    texts = [mark + text for mark in ("", "\ufeff")]
    forms = [each.encode(name) for each in texts for name in ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le")]
    assert {files.decode(data) for data in (*forms, text.encode("cp1252"))} == {text}


def test_flight_records_of_all_versions(records, command):
    report, folder = flight.read(records[1]), records[1].parent
    whole = pickle.loads(records[1].read_bytes())["pycoll"]
    rewrite(records[1], report.pack())  # version 1
    assert command("explain", folder)[0] == 0
    size = report.groups[-1].events.nbytes + report.groups[-1].transfers.nbytes
    for packed, cause in (
        (report.pack(version=3), "has version 3 and this release reads up to version 2"),
        (whole[:-1] + bytes([whole[-1] ^ 1]), "is damaged: its checksum does not match"),
        (report.pack()[:-size] + bytes(size), "is damaged: an event of"),
        (report.pack()[:-size] + random.Random(0).randbytes(size), "is damaged: an event of"),
        (b"[" * 100_000, "is damaged: its report nests"),
    ):
        rewrite(records[1], packed)
        code, out, err = command("explain", folder)
        assert code == 2 and "no straggler" not in out and f"{records[1]} {cause}" in err, err


def test_timelines(records, command, tmp_path):
    path = tmp_path / "t.json"
    timeline.write(timeline.chrome_trace([flight.read(record) for record in records]), path)
    assert command("timeline", "summary", path)[0] == command("timeline", "split", path, tmp_path / "ok")[0] == 0
    trace = json.loads(path.read_text())
    untimed = [event | {"ts": "soon"} for event in trace["traceEvents"]]
    for data, cause in (
        (trace | {"schemaVersion": 2}, "has version 2 and this release reads up to version 1"),
        (trace | {"pycoll": {"other": 1}}, 'is damaged: its part "pycoll" has no "ranks"'),
        (trace | {"traceEvents": untimed}, "is damaged: event 0 has 'soon' for \"ts\""),
        (trace | {"traceEvents": [None]}, 'is damaged: event 0 has no "ph"'),
        (path.read_bytes()[:-50], "is truncated"),
        (b"[" * 100_000, "nests arrays and objects more than 200 deep"),
        (gzip.compress(b" " * (1 << 20)) * 2048, "expands to more than 200 times its size"),
    ):
        path.write_bytes(data if isinstance(data, bytes) else json.dumps(data).encode())
        for words in (["summary", path], ["split", path, tmp_path / "parts"]):
            code, out, err = command("timeline", *words)
            assert (code, out) == (2, "") and f"{path}: it {cause}" in err, err
    assert not (tmp_path / "parts").exists()


def test_a_table_with_a_checksum_may_be_edited(tmp_path):
    tune.write(path := tmp_path / "tuned.json", [tune.Row("allreduce", 64, 1.0, "tree", 1.0)], "shm", 2, "cpu")
    written = path.read_text()
    edited = written.replace("tree", "ring")
    path.write_text(edited)
    with pytest.raises(pycoll.InvalidArgument, match='after editing it by hand, remove its entry "crc32"'):
        load_rules(path)
    for text, algo in (
        (edited[: edited.index(', "crc32"')] + "}", "ring"),
        (json.dumps(json.loads(edited)), "ring"),
        (json.dumps(json.loads(edited), indent="\t"), "ring"),
        (written.replace("\n", "\r\n"), "tree"),
    ):
        path.write_bytes(text.encode("utf-16"))
        assert [rule[4] for rule in load_rules(path)] == [algo]


def test_every_bit_of_an_entry_in_a_zip_directory():
    """torch's reader and Python's interpret a directory differently, and random flips seldom hit where they do."""
    torch = pytest.importorskip("torch")
    state = {"a": torch.arange(8.0), "b": torch.ones(3)}
    torch.save(state, stream := io.BytesIO())
    whole = stream.getvalue()
    entry = whole.rindex(b"archive/data/1") - 46
    for bit in range(8 * entry, 8 * (entry + 46)):
        flipped = bytearray(whole)
        flipped[bit // 8] ^= 1 << bit % 8
        try:
            checksums.check_zip(stream := io.BytesIO(flipped))
            got = torch.load(stream)
        except ValueError, RuntimeError:
            continue
        assert got.keys() == state.keys() and all(torch.equal(got[name], state[name]) for name in state), bit


def test_zip_archives_of_other_writers_pass(monkeypatch):
    torch = pytest.importorskip("torch")
    torch.serialization.set_crc32_options(False)  # monkeypatch would delete torch's option instead of restoring it.
    try:
        torch.save(torch.ones(3), without_crcs := io.BytesIO())
    finally:
        torch.serialization.set_crc32_options(True)
    monkeypatch.setattr(zipfile, "ZIP_FILECOUNT_LIMIT", 1)  # More members need a Zip64 end record.
    with zipfile.ZipFile(packed := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        archive.comment = b"packed again"
        for name in ("folder/", "folder/a"):
            archive.writestr(name, b"")
    for stream in (without_crcs, packed):
        checksums.check_zip(stream)
        assert stream.tell() == 0


def test_a_changed_value_in_parquet_output(tmp_path):
    pytest.importorskip("pyarrow")
    options = {"comm": pycoll.init(), "memory": "64GB"}
    mapreduce.run(["word"], lambda word: [(word, 0x1234567)], "sum", output=str(tmp_path), format="parquet", **options)
    [path] = tmp_path.glob("part-*")
    path.write_bytes(path.read_bytes().replace(b"\x67\x45\x23", b"\x66\x45\x23"))
    with pytest.raises(pycoll.InvalidArgument, match=f"{path}.*checksum"):
        mapreduce.run(mapreduce.parquet(str(path)), lambda row: [(row["key"], row["value"])], "sum", **options)


@pytest.mark.parametrize("codec", ["int8", pycoll.TopK(k=3), pycoll.RandomK(k=3)])
def test_decode_allocates_only_for_a_header_that_fits(codec, monkeypatch):
    x = np.arange(200_000, dtype=np.float32)
    wire = pycoll.codec.encode(x, codec)
    assert np.array_equal(pycoll.codec.decode(wire), pycoll.codec.decode(wire, np.empty_like(x)))
    sizes, empty = [0], np.empty
    monkeypatch.setattr(np, "empty", lambda size, dtype: sizes.append(size) or empty(size, dtype))
    for count in (1 << 24, (1 << 32) - 1, 1 << 40, 1 << 62):
        struct.pack_into("<Q", wire, 8, count)
        with pytest.raises(pycoll.TransportError, match=r"payload given to decode: (its header claims|corrupted)"):
            pycoll.codec.decode(wire)
    with pytest.raises(pycoll.TransportError, match="magic is"):
        pycoll.codec.decode(b"plain text that is longer than a header")
    assert max(sizes) == 0


def test_files_of_the_logistic_example(tmp_path, monkeypatch, capsys):
    def train(name, data=None):
        if data is not None:
            (tmp_path / name).write_bytes(data)
        monkeypatch.setattr(sys, "argv", ["logistic.py", "--file", str(tmp_path / name)])
        runpy.run_path(str(Path(__file__).parents[2] / "examples" / "logistic.py"), run_name="__main__")
        return capsys.readouterr().out

    lines = "\ufeff+1 qid:1 1:1\r-1 qid:1 2:1\r+1 1:2\r-1 2:2\r".encode()
    assert "4 of 4 lines" in train("a.svm", lines) and "4 of 4 lines" in train("a.bz2", bz2.compress(lines))
    for name, data, cause in (
        ("mistyped.svm", None, "matches no file"),
        ("empty.svm", b"", "it has no samples"),
        ("wide.svm", b"1 1:1\n-1 4723600000000:1\n", "line 2 has a column out of range"),
    ):
        with pytest.raises(SystemExit, match=f"{name}.* {cause}"):
            train(name, data)
    assert not (tmp_path / "mistyped.svm").exists()

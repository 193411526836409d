"""Keys, encrypted streams, federated state and MapReduce spills: docs/reference/security.md."""

import dataclasses
import os
import pickle
import random
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from released import workloads
from support.launch import run_group

import pycoll
from pycoll import _records, cli, loopback, mapreduce
from pycoll.mapreduce.memory import resident
from pycoll.runtime.security.data_keys import Cipher, Keys
from pycoll.runtime.security.encrypted_streams import SEGMENT, STORED_SEGMENT, EncryptedReader, EncryptedWriter

KEY, OTHER = bytes(range(100, 132)), bytes(range(101, 133))


def test_a_key_file_is_private_and_never_overwritten(tmp_path: Path, capsys: Any) -> None:
    path = tmp_path / "data.key"
    assert cli.main(["keys", "data", str(path)]) == 0
    text = path.read_text()
    assert cli.main(["keys", "data", str(path)]) == 2
    assert path.read_text() == text and path.stat().st_mode & 0o777 == 0o600
    said = capsys.readouterr()
    assert "File exists" in said.err and str(Keys("test", path)) in said.out and text.strip() not in said.out
    (tmp_path / "raw").write_bytes(KEY)
    assert str(Keys("test", [str(path), tmp_path / "raw"])) == str(Keys("test", (bytes.fromhex(text), KEY)))


@pytest.mark.parametrize(
    ("encrypt", "sentence"),
    [
        ("correct horse battery", "is a string that names no file"),
        ("correct/horse\0", "is a string that names no file"),
        (b"correct horse", "has 13 bytes, wanted the path of a key file"),
        ("missing.key", "missing.key cannot be read: No such file"),
        (__file__, "is not a key file"),
        (True, "is of type bool"),
        ([None, KEY], "is of type NoneType"),
        ([], "is an empty list"),
    ],
)
def test_what_is_no_key_is_refused_and_not_shown(encrypt: Any, sentence: str) -> None:
    with pytest.raises(pycoll.InvalidArgument, match=sentence) as raised:
        Keys("test", encrypt)
    assert "horse" not in str(raised.value) and raised.value.__cause__ is None


def test_keys_are_neither_shown_nor_pickled() -> None:
    keys = Keys("test", KEY)
    shown = f"{keys} {keys!r} {vars(keys)}"
    assert KEY.hex() not in shown and "defgh" not in shown
    with pytest.raises(TypeError, match="cannot be pickled"):
        pickle.dumps(keys)


def write_stream(path: Path, data: bytes) -> bytes:
    with path.open("wb") as file:
        writer = EncryptedWriter(file, Cipher(KEY), "name")
        for piece in (data[:5], b"", data[5:]):
            assert writer.write(piece) == len(piece)
        writer.finish()
    return path.read_bytes()


@pytest.mark.parametrize("size", [0, 1, SEGMENT - 1, SEGMENT, 2 * SEGMENT + 7])
def test_a_stream_is_read_at_any_place(tmp_path: Path, size: int) -> None:
    draw = random.Random(size)
    data = draw.randbytes(size)
    write_stream(tmp_path / "file", data)
    with (tmp_path / "file").open("rb") as file:
        reader = EncryptedReader("test", file, Cipher(KEY), "name")
        assert reader.read() == data and reader.seek(0, os.SEEK_END) == size
        for _ in range(10):
            begin, count = reader.seek(draw.randint(0, size + 1)), draw.randint(0, size)
            assert reader.read(count) == data[begin : begin + count]


def test_segments_cannot_be_cut_off_moved_or_borrowed(tmp_path: Path) -> None:
    path, one = tmp_path / "file", STORED_SEGMENT
    stored = write_stream(path, bytes(2 * SEGMENT + 100))
    for content, name, sentence in (
        (stored[: 2 * one], "name", f"is truncated after {2 * one} bytes"),
        (stored[: one + 56 + 16400], "name", "is truncated, or"),
        (stored[:-1], "name", "is truncated, or"),
        (stored + b"\0", "name", "were changed"),
        (stored[one : 2 * one] + stored[:one] + stored[2 * one :], "name", f"bytes 0 to {one} were changed, reordered"),
        (stored[:one] + stored[2 * one :], "name", "reordered"),
        (stored, "another name", "taken from another file"),
    ):
        path.write_bytes(content)
        with path.open("rb") as file, pytest.raises(pycoll.InvalidArgument, match=sentence):
            EncryptedReader("test", file, Cipher(KEY), name).read()


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize("encrypt", [None, KEY], ids=["plain", "encrypted"])
def test_a_federation_resumes_from_its_files_to_the_bit(tmp_path: Path, encrypt: Any) -> None:
    def body(comm: pycoll.Communicator) -> None:
        method = dataclasses.replace(workloads.METHOD, codec=pycoll.TopK(0.1), feedback=True)
        first, second = (pycoll.federated.Federation(workloads.Clients(), method, comm) for _ in range(2))
        path = tmp_path / f"rank{comm.rank}"
        first.run(2)
        first.save(path, encrypt=encrypt)
        assert (first.state_dict()["parameters"].tobytes() in path.read_bytes()) == (encrypt is None)
        assert second.load(path, encrypt=encrypt) == 2
        first.run(2)
        second.run(2)
        assert np.array_equal(first.parameters, second.parameters)
        if second.is_server:
            with pytest.raises(pycoll.InvalidArgument, match="rank1 is a host's state, wanted the server's"):
                second.load(tmp_path / "rank1", encrypt=encrypt)

    loopback.run(2, body)
    assert sorted(os.listdir(tmp_path)) == ["rank0", "rank1"]


def test_a_federation_refuses_what_its_key_has_not_written(tmp_path: Path) -> None:
    federation, path = workloads.federation(pycoll.init()), tmp_path / "state"
    federation.save(path)
    with pytest.raises(pycoll.InvalidArgument, match="is not encrypted"):
        federation.load(path, encrypt=KEY)
    assert federation.load(path, encrypt=[KEY, "plain"]) == 0
    federation.save(path, encrypt=KEY)
    stored = path.read_bytes()
    for encrypt, sentence in ((OTHER, "the key is wrong"), (None, "no key was given")):
        for call in (federation.load, federation.save):
            with pytest.raises(pycoll.InvalidArgument, match=sentence):
                call(path, encrypt=encrypt)
    assert path.read_bytes() == stored
    for place in (*range(200), *range(200, len(stored), 97)):
        for content in (stored[:place], stored[:place] + bytes([stored[place] ^ 1]) + stored[place + 1 :]):
            path.write_bytes(content)
            with pytest.raises(pycoll.InvalidArgument, match=r"is damaged|is not encrypted"):
                federation.load(path, encrypt=KEY)
    with pytest.raises(pycoll.InvalidArgument, match="No such file"):
        federation.load(tmp_path / "missing")
    with pytest.raises(pycoll.InvalidArgument, match=r"not what Federation.save\(\) writes"):
        federation.load(__file__)


def test_a_federation_changes_its_key_in_the_header(tmp_path: Path) -> None:
    federation, (path, old, new) = workloads.federation(pycoll.init()), (tmp_path / name for name in "pon")
    old.write_text(KEY.hex())
    new.write_text(OTHER.hex())
    federation.run(1)
    federation.save(path, encrypt=old)
    before = path.read_bytes()
    for _ in range(2):
        assert cli.main(["keys", "rekey", str(path), "--old", str(old), "--new", str(new)]) == 0
    assert path.read_bytes()[129:] == before[129:] and federation.load(path, encrypt=new) == 1
    with pytest.raises(pycoll.InvalidArgument, match="the key is wrong"):
        federation.load(path, encrypt=old)


def spills_in(folder: Path) -> list[Path]:
    """This process's files without a name."""
    return [link for link in Path("/proc/self/fd").iterdir() if os.path.realpath(link).startswith(f"{folder}/")]


@pytest.mark.slow
def test_spills_show_nothing_and_give_the_same_results(tmp_path: Path) -> None:
    def pairs(number: int) -> list[tuple[str, bytes]]:
        return [(f"secret {number % 1000}", b"secret" * (number % 900))]

    def body(comm: pycoll.Communicator) -> None:
        mapreduce.run([], pairs, "count", memory="64GB", encrypt=KEY)  # Libraries load before budgets are set.
        wanted: Counter[str] = Counter()
        for number in range(10_000):
            wanted[f"secret {number % 1000}"] += 2 * 6 * (number % 900)
        for encrypt, partition in ((False, "hash"), (True, "hash"), (KEY, "range")):
            seen = []

            def reduce(key: str, values: Any, seen: list[bytes] = seen) -> int:
                if not seen:
                    seen += [link.open("rb").read(100_000) for link in spills_in(tmp_path)]
                return sum(map(len, values))

            options = {"memory": resident() + (24 << 20), "folder": str(tmp_path), "partition": partition}
            result = mapreduce.run(range(10_000), pairs, reduce, encrypt=encrypt, **options)
            assert result.stats.spilled and sum(map(bool, seen)) > 2
            assert any(b"secret" in content for content in seen) == (not encrypt)
            assert {key: size for part in comm.allgather_object(list(result)) for key, size in part} == wanted
            del result
        with pytest.raises(pycoll.MismatchError, match="encrypt is True on rank 1, but False on rank 0"):
            mapreduce.run([], pairs, "count", encrypt=comm.rank == 1)

    run_group(2, body)


def test_an_altered_spill_is_refused(tmp_path: Path) -> None:
    def read(log: _records.RecordLog) -> list[tuple[Any, Any]]:
        return _records.Merge("none", "hash", [log.segments()], 5000).pairs(1 << 30)

    logs = [_records.RecordLog(_records.Folder(str(tmp_path), True)) for _ in range(2)]
    pairs = [(number, "x" * number) for number in range(700)]
    for log in logs:
        for part in (pairs[:3], pairs[3:]):
            for pair in part:
                log.put(*pair)
            assert read(log)[-len(part) :] == part
    links = spills_in(tmp_path)
    stored, other = (link.read_bytes() for link in links)
    for content, sentence in (
        (stored[:-1], "is cut off"),
        (stored[4112:8224] + stored[:4112] + stored[8224:], "bytes from 0 on were changed, reordered"),
        (stored[:5000] + bytes([stored[5000] ^ 1]) + stored[5001:], "bytes from 4112 on were changed"),
        (other, "taken from another file"),
    ):
        links[0].write_bytes(content)
        with pytest.raises(pycoll.Error, match=sentence):
            [read(log) for log in logs]
    links[0].write_bytes(stored)
    assert read(logs[0]) == read(logs[1]) == pairs

"""pycoll.mapreduce's files: those it reads, in all their kinds, and those it writes, of all ranks or of none."""

import bz2
import codecs
import csv
import gzip
import math
import re
import zipfile
from collections import Counter
from compression import zstd

import pytest
from support.mapreduce_jobs import fails, no_budget, over  # noqa: F401

import pycoll
from pycoll import mapreduce
from pycoll.mapreduce.sources import text as lines

INVALID = pycoll.InvalidArgument


def one(line):
    return [(line, 1)]


def merged(size, *args, **options):
    results, _ = over(size, *args, **options)
    return dict(pair for result in results for pair in result)


# ---- What is written


def test_shards_are_replaced_once_all_is_well(tmp_path):
    (tmp_path / "a.txt").write_text("a b\n")
    source, out = mapreduce.text(tmp_path / "a.txt"), tmp_path / "out"
    over(2, source, mapreduce.Words(), "sum", output=out)
    (out / "part-list.txt").write_text("not a shard")
    before = {path.name: path.read_text() for path in out.iterdir()}
    again = {"output": str(out), "overwrite": True}

    def broken(*_):
        raise KeyError("broken")

    fails(KeyError, "broken", source, broken, "sum", **again)
    fails(KeyError, "broken", source, one, broken, **again)
    fails(INVALID, "memory is 1000 bytes", source, mapreduce.Words(), "sum", memory=1000, **again)
    fails(INVALID, "is inside output=", mapreduce.text(out), one, "count", **again)
    assert {path.name: path.read_text() for path in out.iterdir()} == before

    over(1, source, mapreduce.Words(), "sum", **again)
    assert {path.name for path in out.iterdir()} == {"part-00000-of-00001.tsv", "part-list.txt"}


def test_a_rank_that_fails_while_it_writes(tmp_path):
    """JSON has no NaN: the rank with that result fails, and the other one's file, long whole, is not left."""
    pairs = [(str(i), math.nan if i == 7 else 1.0) for i in range(100)]
    fails(INVALID, "the result of key '7' as JSON", pairs, lambda p: [p], "max", output=tmp_path, format="jsonl")
    assert list(tmp_path.iterdir()) == []


def test_a_rank_that_cannot_rename(tmp_path, monkeypatch):
    from fsspec.implementations.local import LocalFileSystem

    move = LocalFileSystem.mv

    def broken(self, old, new, **options):
        if "part-00001" in new:
            raise OSError("no")
        move(self, old, new, **options)

    monkeypatch.setattr(LocalFileSystem, "mv", broken)
    fails(OSError, "no", ["a", "b"], one, "sum", output=tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_what_a_format_cannot_hold_is_told_before_reduce(tmp_path):
    def wrong(told, pair, reduce="sum", **options):
        fails(INVALID, told, [1], lambda x: [pair], reduce, output=tmp_path / "out", **options)

    wrong("keys of type bytes and values of type int, which tsv cannot hold; write parquet", (b"k", 1))
    wrong(
        "keys of type bytes and values of type int, which jsonl cannot hold; write parquet", (b"k", 1), format="jsonl"
    )
    wrong("keys of type tuple and values of type int, which parquet cannot hold", ((), 1), format="parquet")
    wrong("values of type bytes, which tsv cannot hold; write parquet", ("k", b"v"), lambda k, v: next(v))
    wrong("values of type other objects, which tsv cannot hold; write jsonl", ("k", []), lambda k, v: next(v))
    wrong("which tsv cannot hold; no format can", (b"k", []), lambda k, v: next(v))


def test_text_in_a_tsv_file_is_neither_a_formula_nor_a_quotation(tmp_path):
    texts = ['"Hello', "=1+1", "+1", "-1", "@A1", ' "a', "  =1", "\\=1", "\t=1", 'a="b"', " ", ""]
    pairs = [*zip(texts, reversed(texts), strict=True), ("number", -1)]
    over(1, pairs, lambda pair: [pair], lambda _, values: next(values), output=tmp_path)
    with next(tmp_path.iterdir()).open(newline="") as file:
        rows = dict(csv.reader(file, delimiter="\t"))
    assert rows.pop("number") == "-1"
    assert not any(cell.lstrip().startswith(tuple('"=+-@')) for row in rows.items() for cell in row)

    def unescaped(cell):
        return re.sub(r"\\(.)", lambda found: found[1].replace("t", "\t"), cell)

    assert {unescaped(key): unescaped(value) for key, value in rows.items()} == dict(pairs[:-1])


def test_parquet_files_of_all_ranks_have_one_schema(tmp_path):
    parquet = pytest.importorskip("pyarrow.parquet")
    for name, pairs, types, reduce in (
        ("few", [(1, "a")], ("int64", "large_string"), lambda key, values: next(values)),
        ("mixed", [(str(i), 0.5 if i == 9 else i) for i in range(50)], ("large_string", "double"), "max"),
        (
            "mixed by a function",
            [(i, i) for i in range(50)],
            ("int64", "double"),
            lambda key, _: 0.5 if key == 9 else key,
        ),
        ("none", [], ("large_string", "int64"), "sum"),
    ):
        files, _ = over(3, pairs, lambda pair: [pair], reduce, output=tmp_path / name, format="parquet")
        schemas = [parquet.read_schema(file) for file in files[0]]
        assert [tuple(str(kind) for kind in schema.types) for schema in schemas] == [types] * 3, name
        table = parquet.read_table(tmp_path / name).to_pydict()
        assert len(table["key"]) == len(pairs) and parquet.read_metadata(files[0][0]).num_row_groups <= 1, name


# ---- What is read


def test_compressed_files(tmp_path):
    (tmp_path / "A.GZ").write_bytes(gzip.compress(b"one\n") + gzip.compress(b"two\n"))
    (tmp_path / "b.bz2").write_bytes(bz2.compress(b"two"))
    for source in (one, mapreduce.Words()):
        assert merged(2, mapreduce.text(tmp_path), source, "sum") == {"one": 1, "two": 2}
    with zipfile.ZipFile(tmp_path / "c.zip", "w") as archive:
        archive.writestr("a.txt", "one\n")
        archive.writestr("b.txt", "two\n")
    fails(
        INVALID, "c.zip has 2 files, wanted one; name them: zip://*::", mapreduce.text(tmp_path / "c.zip"), one, "sum"
    )
    (tmp_path / "d.gz").write_bytes(gzip.compress(b"one\n" * 100_000)[:200])
    fails(pycoll.Error, "d.gz: Compressed file ended before", mapreduce.text(tmp_path / "d.gz"), one, "sum")
    (tmp_path / "d.gz").write_bytes(b"nothing of the kind")
    fails(pycoll.Error, "d.gz: Not a gzipped file", mapreduce.text(tmp_path / "d.gz"), mapreduce.Words(), "sum")
    assert merged(2, mapreduce.text(f"zip://*.txt::{tmp_path}/c.zip"), one, "sum") == {"one": 1, "two": 1}


def test_a_zstandard_file_that_was_cut_off(tmp_path):
    lines = "".join(f"{i} {i * i}\n" for i in range(50_000)).encode()
    whole = zstd.compress(lines, options={zstd.CompressionParameter.checksum_flag: 1})
    file = tmp_path / "a.zst"
    file.write_bytes(whole + whole)  # two frames are one file
    assert merged(2, mapreduce.text(file), number_of_lines, "sum") == {"lines": 100_000}
    for cut in (4, len(whole) // 2, len(whole) - 20):
        file.write_bytes(whole[:-cut])
        fails(pycoll.Error, "a.zst: Compressed file ended before", mapreduce.text(file), number_of_lines, "sum")
    damaged = bytearray(whole)
    damaged[len(whole) // 2] ^= 255
    file.write_bytes(damaged)
    fails(pycoll.Error, "a.zst: ", mapreduce.text(file), number_of_lines, "sum")


def number_of_lines(line):
    return [("lines", 1)]


def test_words_have_the_encoding_of_their_text(tmp_path):
    (tmp_path / "a.txt").write_bytes("café café".encode("latin-1"))
    words = mapreduce.Words()
    assert merged(2, mapreduce.text(tmp_path / "a.txt", "latin-1"), words, "sum") == {"café": 2}
    (tmp_path / "b.txt").write_bytes(codecs.BOM_UTF8 + b"the cat the dog\n")
    for encoding in ("utf-8", "utf-8-sig"):
        marked = mapreduce.text(tmp_path / "b.txt", encoding)
        assert merged(2, marked, words, "sum") == {"the": 2, "cat": 1, "dog": 1}
    (tmp_path / "c.libsvm").write_bytes(codecs.BOM_UTF8 + b"1 1:2\n")
    assert merged(2, mapreduce.libsvm(tmp_path / "c.libsvm"), lambda sample: [(sample[0], 1)], "sum") == {1.0: 1}
    (tmp_path / "c.libsvm").write_bytes("1 1:2 # é\n".encode("latin-1"))
    latin = mapreduce.libsvm(tmp_path / "c.libsvm", "latin-1")
    assert merged(2, latin, lambda sample: [(sample[0], 1)], "sum") == {1.0: 1}
    fails(
        INVALID,
        "Positions() takes text in UTF-8",
        mapreduce.text(tmp_path / "a.txt", "latin-1"),
        mapreduce.Positions(),
        "set",
    )


def test_a_compression_that_is_not_here(tmp_path, monkeypatch):
    compr = pytest.importorskip("fsspec.compression").compr
    monkeypatch.delitem(compr, "lz4", raising=False)
    (tmp_path / "a.lz4").write_bytes(b"anything")
    fails(INVALID, "with lz4, which needs the package lz4", mapreduce.text(tmp_path), one, "sum")


def test_names_in_folders_that_are_no_data(tmp_path):
    for name in ("a.txt", "_SUCCESS", ".a.txt.crc", ".draft/b.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("line\n")
    assert merged(2, mapreduce.text(tmp_path), one, "sum") == {"line": 1}
    assert merged(2, mapreduce.text([tmp_path / "_SUCCESS"]), one, "sum") == {"line": 1}
    assert merged(2, mapreduce.text(f"{tmp_path}/*"), one, "sum") == {"line": 1}
    assert merged(2, mapreduce.text(f"{tmp_path}/.*crc"), one, "sum") == {"line": 1}


@pytest.mark.parametrize(
    ("pattern", "wanted"),
    [
        ("", "_a.py link.py m.py _sub/__init__.py"),
        ("*.py", "_a.py link.py m.py"),
        ("**", "_a.py link.py m.py _sub/__init__.py"),
        ("*/__init__.py", "_sub/__init__.py"),
        ("*/.config/*", "_sub/.config/c.py"),
        ("_S*", "_SUCCESS"),
    ],
)
def test_a_glob_or_a_folder_gives_all_its_files(pattern, wanted, tmp_path):
    for name in ("_a.py", "m.py", ".m.py", "_SUCCESS", "_temporary/t.py", "_sub/__init__.py", "_sub/.config/c.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "link.py").symlink_to("m.py")
    read = merged(1, mapreduce.text(f"{tmp_path}/{pattern}"), one, "sum")
    assert read == Counter((tmp_path / name).read_text() for name in wanted.split())


def test_a_folder_among_the_files_is_read_or_refused(tmp_path):
    for name in ("in/a.txt", "other/b.txt"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text("line\n")
    (tmp_path / "in" / "empty").mkdir()
    (tmp_path / "in" / "linked").symlink_to(tmp_path / "other")
    for pattern in ("in", "in/*", "*"):
        fails(INVALID, "would leave out the files in the folder", mapreduce.text(tmp_path / pattern), one, "sum")
    for pattern, count in ("in/**", 2), ("**", 2), ("in/*/*.txt", 1), ("in/*.txt", 1):
        assert merged(1, mapreduce.text(tmp_path / pattern), one, "sum") == {"line": count}


def test_a_file_system_with_hosts_and_options():
    """Its paths have no host in them, as of hdfs://: it is found by the URL that was asked for."""
    memory_system = pytest.importorskip("fsspec.implementations.memory").MemoryFileSystem
    import fsspec

    class Hosts(memory_system):
        protocol, cachable = "hosts", False

        def __init__(self, host=None, user=None, **options):
            assert (host, user) == ("far", "me")
            super().__init__(**options)

        @classmethod
        def _strip_protocol(cls, path):
            return "/" + path.split("://")[1].partition("/")[2] if "://" in path else path

        @staticmethod
        def _get_kwargs_from_urls(url):
            return {"host": url.split("://")[1].partition("/")[0]}

    fsspec.register_implementation("hosts", Hosts, clobber=True)
    options = {"storage_options": {"user": "me"}}
    memory_system().pipe("/hosts/in/a.txt", b"one\ntwo\n")
    files, _ = over(
        2, mapreduce.text("hosts://far/hosts/in", **options), one, "sum", output="hosts://far/hosts/out", **options
    )
    assert files[0][0] == "hosts://far/hosts/out/part-00000-of-00002.tsv"
    assert merged(2, mapreduce.text(files[0], **options), one, "sum") == {"one\t1": 1, "two\t1": 1}


@pytest.mark.parametrize("split", [7, 50, 1 << 20])
def test_one_long_line(split, tmp_path, monkeypatch):
    """Words are shared out within it, and in bounded memory; a line of text is refused where it does not fit."""
    monkeypatch.setattr(lines, "_SPLIT", split)
    (tmp_path / "a.txt").write_text(" ".join(f"w{i % 50}" for i in range(600)))
    source = mapreduce.text(tmp_path)
    for reduce in ("sum", lambda key, values: sum(values)):
        assert merged(3, source, mapreduce.Words(), reduce) == {f"w{i}": 12 for i in range(50)}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mapreduce.memory.Memory, "block", 64)
        patch.setattr(mapreduce.memory.Memory, "record", 100)
        assert merged(3, source, mapreduce.Words(), "sum") == {f"w{i}": 12 for i in range(50)}
        fails(INVALID, "has a line of more than 100 bytes", source, mapreduce.Positions(), "set")


def test_csv_of_all_kinds(tmp_path):
    def rows(data, **options):
        (tmp_path / "a.csv").write_bytes(data)
        return [
            row
            for row, _ in merged(
                1, mapreduce.csv(tmp_path / "a.csv", **options), lambda r: [(str(r), 1)], "sum"
            ).items()
        ]

    def wrong(told, data, **options):
        (tmp_path / "a.csv").write_bytes(data)
        fails(INVALID, told, mapreduce.csv(tmp_path / "a.csv", **options), lambda r: [], "sum")

    assert rows(b",a\n0,x\n") == ["{'': '0', 'a': 'x'}"]  # as pandas writes it
    assert rows("\ufeffa\nä\n".encode()) == ["{'a': 'ä'}"]
    assert rows("a\nä\n".encode("latin-1"), encoding="latin-1") == ["{'a': 'ä'}"]
    assert rows("a\nĊ\n".encode("utf-16"), encoding="utf-16") == ["{'a': 'Ċ'}"]
    assert rows(b"a,b\n\n1,2\n\n") == ["{'a': '1', 'b': '2'}"]
    assert rows(b"") == rows(b"a,b\n") == []
    assert rows(b"a\n" + b"x" * 200_000) == [f"{{'a': '{'x' * 200_000}'}}"]  # Python's csv has a limit of 131,072
    assert csv.field_size_limit() == 131_072
    wrong("a.csv: two columns have the same name", b"a,a\n1,2\n")
    wrong("csv: unknown encoding: utf-17", b"", encoding="utf-17")
    wrong("unexpected keyword argument 'fields'", b"", fields=1)


def test_csv_errors_name_the_line(tmp_path):
    """In which the row begins: fields may have ends of lines in them, also those of the header."""
    begin = '"a\nb",c\r\n\n"x\r\ny",1\n'  # lines 1 to 5
    for told, data, encoding in (
        ("line 6: a row has 1 field, wanted 2", '"x\n\n\ny"\n', "utf-8"),
        ("line 6: unexpected end of data", '"x\n\n\ny', "utf-8"),
        ("line 7: ',' expected after '\"'", '1,1\n1,"1"1\n', "utf-8"),
        ("line 5007, is not utf-8: invalid", "ab,1\n" * 5000 + '1,"\nä"\n', "latin-1"),
    ):
        (tmp_path / "a.csv").write_bytes((begin + data).encode(encoding))
        fails(INVALID, f"a.csv, {told}", mapreduce.csv(tmp_path / "a.csv"), lambda row: [], "sum")


def test_parquet_of_all_kinds(tmp_path):
    pa = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    parquet.write_table(pa.table({"a": ["x" * 1000] * 500, "b": [{"c": 1}] * 500}), tmp_path / "a.parquet")
    (tmp_path / "_SUCCESS").write_text("")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mapreduce.memory.Memory, "block", 64 << 10)
        assert merged(2, mapreduce.parquet(tmp_path, ["a"]), lambda row: [(row["a"], 1)], "sum") == {"x" * 1000: 500}
        source = mapreduce.parquet(tmp_path, ["b.c"])
        assert merged(1, source, lambda row: [(str(row), 1)], "sum") == {"{'b': {'c': 1}}": 500}
        split = mapreduce.parquet(tmp_path).splits()[0]
        assert len(next(source.read(split, 8 << 10, 0))) < 500  # as many as about a block has
    fails(
        INVALID, "a.parquet has no column 'z', only ['a', 'b']", mapreduce.parquet(tmp_path, ["z"]), dict.items, "sum"
    )
    fails(INVALID, "columns is 'a', wanted names, ['a']", mapreduce.parquet(tmp_path, "a"), dict.items, "sum")
    (tmp_path / "b.parquet").write_bytes(b"something else")
    fails(INVALID, "b.parquet: Parquet magic bytes not found", mapreduce.parquet(tmp_path), dict.items, "sum")

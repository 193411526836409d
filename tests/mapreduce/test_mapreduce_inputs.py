"""MapReduce's sources on files as users save them: each gives the records of its clean form, or names what is wrong."""

import bz2
import csv
import gzip
import io
import json
import lzma
import random
import re
import tarfile
import zipfile
from compression import zstd

import pytest

import pycoll
from pycoll import mapreduce
from pycoll.base.files import read_text
from pycoll.mapreduce.sources import content

ROWS = [{"name": "Zoë", "n": "1"}, {"name": "Bob", "n": "2"}]
ENCODINGS = ("utf-8", "utf-8-sig", "utf-16", "utf-32")


def read(source, splits=None, most=1 << 20):
    return [record for split in splits or source.splits() for some in source.read(split, 1, most) for record in some]


@pytest.fixture
def saved(tmp_path):
    def save(data, name="a"):
        (tmp_path / name).write_bytes(data if isinstance(data, bytes) else data.encode())
        return tmp_path / name

    return save


def refused(told, source, **options):
    with pytest.raises(pycoll.InvalidArgument, match=re.escape(told)):
        read(source, **options)


@pytest.mark.parametrize("head", [32, 1 << 16])
def test_lines_and_words_do_not_depend_on_form_or_splits(head, saved, monkeypatch):
    monkeypatch.setattr(content, "_HEAD", head)
    for seed in range(150):
        draw = random.Random(seed)
        lines = [
            "a",
            *("".join(draw.choices("ab \tĊ\u0d0a😀", k=draw.randrange(9))) for _ in range(draw.randrange(20))),
        ]
        end, name = draw.choice(["\n", "\r\n", "\r"]), draw.choice(["a", "a", "a.gz"])
        data = (end.join([*lines, "z"]) + draw.choice([end, ""])).encode(draw.choice(ENCODINGS))
        source = mapreduce.text(saved(gzip.compress(data) if name == "a.gz" else data, name))
        splits = source.splits(draw.randint(4, 60))
        assert read(source, splits) == [*lines, "z"], seed
        blocks = [bytes(b) for split in splits for _, b in source.blocks(split, draw.randint(4, 40), 999, words=True)]
        assert [word.decode() for b in blocks for word in b.split()] == " ".join([*lines, "z"]).split(), seed


def test_encodings_and_line_ends(saved):
    assert read(mapreduce.text(saved("a b\nc".encode("utf-16-be")))) == ["a b", "c"]
    assert read(mapreduce.text(saved("Ċ\nc".encode("utf-16-le")), "utf-16")) == ["Ċ", "c"]
    assert read(mapreduce.text(saved("\ufeffé\n"), "cp1252")) == ["é"]
    assert read(mapreduce.text(saved("\0\0\0\0a log\n"))) == ["\0\0\0\0a log"]
    assert read(mapreduce.text(saved(".\0./a\0"))) == [".\0./a\0"]
    assert read(mapreduce.text(saved("10%\r20%\ndone\n"))) == ["10%\r20%", "done"]
    assert read(mapreduce.text(saved("x" * 70_000 + "\ry"))) == ["x" * 70_000, "y"]
    refused("is not utf-16-le at byte 6", mapreduce.text(saved("ab".encode("utf-16") + b"c")))
    refused("unknown encoding: utf-17", mapreduce.text(saved("a"), "utf-17"))
    wide = mapreduce.text(saved("a".encode("utf-16")))
    with pytest.raises(pycoll.InvalidArgument, match=r"Positions\(\) takes text in UTF-8, and .* is utf-16"):
        list(wide.blocks(wide.splits()[0], 99, 99))


@pytest.mark.parametrize("name", ["a.tar", "a.tar.gz", "a.tgz"])
def test_an_archive_is_refused_with_advice_that_works(name, saved, tmp_path):
    with tarfile.open(tmp_path / name, "w" if name == "a.tar" else "w:gz") as archive:
        archive.add(saved("one\n"), "texts/a.txt")
    for source in (mapreduce.text, mapreduce.csv, mapreduce.jsonl):
        refused(
            "is a tar archive, wanted text; to read the files in it, name them: tar://**::", source(tmp_path / name)
        )
    assert read(mapreduce.text(f"tar://**::file://{tmp_path / name}")) == ["one"]


def test_zip_and_binary_files(saved):
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for name, text in {"texts/": "", "__MACOSX/texts/._a.txt": "other", "texts/a.txt": "one\n"}.items():
            archive.writestr(name, text)
    assert read(mapreduce.text(saved(packed.getvalue(), "a.zip"))) == ["one"]
    refused("is a zip archive", mapreduce.csv(saved(packed.getvalue(), "a.xlsx")))
    refused("is compressed with gzip", mapreduce.text(saved(gzip.compress(b"one"))))
    refused("is a binary file", mapreduce.text(saved(bytes(range(256)))))


def test_faulty_lines_have_their_number_in_any_split(saved):
    source = mapreduce.jsonl(saved("1\n" * 40 + "\n{oops}\n2\n"))
    for nbytes in (5, 64, 1000):
        refused("'{oops}' (line 42): wanted one JSON value a line", source, splits=source.splits(nbytes))
    refused("(line 2): wanted one JSON value a line, and this one nests", mapreduce.jsonl(saved("1\n" + "[" * 100_000)))
    refused("(line 2)", mapreduce.libsvm(saved(f"1 1:1\n1 {1 << 70}:1\n")))
    refused("has a line of more than 1000 bytes (line 2)", mapreduce.text(saved("a\n" + "x" * 99_999)), most=4000)
    refused("line 2: a row has more than 4000 characters", mapreduce.csv(saved("a\n" + "x," * 9999)), most=4000)
    refused("line 2: a row has more than 4000 characters", mapreduce.csv(saved("a\n" + '"\n",' * 9999)), most=4000)


def test_every_json_value_is_a_record(saved):
    values = [1, None, False, 0, "", [], "[" * 2000, json.loads("[" * 300 + "]" * 300)]
    assert read(mapreduce.jsonl(saved("\n \n".join(map(json.dumps, values))))) == values


@pytest.mark.parametrize(
    "text",
    [
        "name;n\nZoë;1\nBob;2\n",
        '"name"\t"n"\r\nZoë\t1\r\nBob\t2',
        "sep=,\nname,n\nZoë,1\nBob,2\n",
        '"sep=:"\r\n\r\nname:n\r\nZoë:1\r\nBob:2\r\n',
        "\n \n,\nname,n\nZoë,1\n   \nBob,2\n",
        "name,,n,,\nZoë,,1,,\nBob,,2,,\n",
        "name;n\nZoë;1;\nBob;2;\n",
    ],
)
def test_csv_as_spreadsheets_save_it(text, saved):
    for encoding in ENCODINGS:
        assert read(mapreduce.csv(saved(text.encode(encoding)))) == ROWS


@pytest.mark.parametrize("text", ["name,n,\nZoë,1,\nBob,2,\n", "name,n,\nZoë,1\nBob,2\n"])
def test_one_unnamed_column_has_the_empty_key(text, saved):
    assert read(mapreduce.csv(saved(text))) == [row | {"": ""} for row in ROWS]


def test_csv_that_python_writes_comes_back(saved):
    for seed in range(150):
        draw = random.Random(seed)
        delimiter, names = draw.choice(",;\t|"), ["a", "b", "c"][: draw.randint(2, 3)]
        rows = [{n: "x" + "".join(draw.choices('y ,;|"\né', k=draw.randrange(5))) for n in names} for _ in range(30)]
        writer = csv.DictWriter(text := io.StringIO(), names, delimiter=delimiter)
        writer.writeheader()
        writer.writerows(rows)
        assert read(mapreduce.csv(saved(text.getvalue().encode(draw.choice(ENCODINGS))))) == rows, seed


def test_csv_that_is_ambiguous(saved):
    assert read(mapreduce.csv(saved("a|b\n1\n"))) == [{"a|b": "1"}]
    refused("name its delimiter=", mapreduce.csv(saved("name;price, EUR\ntea;1,5\n")))
    assert read(mapreduce.csv(saved("a;b\n1;2\n"), delimiter=",")) == [{"a;b": "1;2"}]
    refused("could be split at ',' and at ';': name its delimiter=", mapreduce.csv(saved("a;b;c, EUR\nx;y;1,5\n")))
    refused("line 2: column 2 has a value, but no name", mapreduce.csv(saved("a,,\n1,2,\n")))
    quotes = saved('a\tb\n1\t"Hello\n2\tworld"\n')
    refused("line 2: quotation marks join 2 lines that each look like a row", mapreduce.csv(quotes, delimiter="\t"))
    assert [row["b"] for row in read(mapreduce.csv(quotes, quoting=csv.QUOTE_NONE))] == ['"Hello', 'world"']
    assert len(read(mapreduce.csv(quotes, quoting=csv.QUOTE_MINIMAL))) == 1
    refused("pass quoting=csv.QUOTE_NONE", mapreduce.csv(saved('a\tb\n1\t"Hello" she said\n')))


def test_a_title_and_spaces_are_named_as_causes(saved):
    for title in ("Report\n", "Report\nof today\n", "Report,,\n"):
        refused("remove any title above it", mapreduce.csv(saved(title + "a,b,c\n1,2,3\n")))
    refused("remove any title above it", mapreduce.csv(saved("Report,\na,b\n1,2\n")))
    spaced = saved('city, n\nOslo, "1,5"\n')
    refused("pass skipinitialspace=True", mapreduce.csv(spaced))
    assert read(mapreduce.csv(spaced, skipinitialspace=True)) == [{"city": "Oslo", "n": "1,5"}]


@pytest.mark.parametrize("end", ["gz", "bz2", "xz", "zst"])
def test_a_bomb_is_refused_before_it_is_unpacked(end, saved):
    packer = {"gz": gzip, "bz2": bz2, "xz": lzma, "zst": zstd}[end]
    # It has 4 GiB in one line, and a reader that came to its end would say that it is cut off.
    bomb = saved((packer.compress(b"a" * (1 << 20)) * 4096)[:-3], f"bomb.{end}")
    for source in (mapreduce.text, mapreduce.jsonl, mapreduce.csv):
        refused("which does not fit in memory=", source(bomb))
    with pytest.raises(pycoll.InvalidArgument, match="expands to more than" if end == "gz" else "is compressed with"):
        read_text("--hostfile", bomb)

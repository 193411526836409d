"""Sizes, counts, rates and durations, by themselves and as options of commands."""

import argparse
import math
import random

import pytest

import pycoll
import pycoll.cli
from pycoll.base.quantities import parse_byte_list, parse_bytes, parse_count, parse_rate, parse_seconds
from pycoll.cli import advise, bench, tune
from pycoll.cli.advise import workload
from pycoll.cli.error import CommandError

PARSERS = (parse_bytes, parse_byte_list, parse_count, parse_rate, parse_seconds)


@pytest.mark.parametrize(
    ("parse", "texts", "wanted"),
    [
        (parse_bytes, "65536|64K|64k|64KiB|64 kib| 64Ki |65_536|+65536B|65536 bytes|.0625M|65536.", 65536),
        (parse_bytes, "1.5 GB|1500mb|1.5e9|1.5Gb|1500000kB", 1_500_000_000),
        (parse_bytes, "2G|2GiB|2048M", 2 << 30),
        (parse_byte_list, "8,1M|8, 1MiB,|8,,1024K", [8, 1 << 20]),
        (parse_count, "7B|7b|7G|7e9|7000M|7_000_000_000|0.007T", 7 * 10**9),
        (parse_rate, "1e9|1G|1g|1GB|1 GB/s|1GBps|8Gbit|8gbit/s|8Gb/s|8Gbps|8gbps|8000 Mbit/sec", 1e9),
        (parse_rate, "1GiB/s|8Gibit", 2**30),
        (parse_seconds, "90|90s|90 S|1.5min|1.5m|90000ms|0.025h|9e1", 90),
        (parse_seconds, "50us|50\N{MICRO SIGN}s|5e-5", 5e-5),
        (parse_seconds, "inf|Infinity|1e999", math.inf),
    ],
)
def test_right_values(parse, texts, wanted):
    assert {text: parse(text) for text in texts.split("|")} == dict.fromkeys(texts.split("|"), wanted)


@pytest.mark.parametrize("parse", PARSERS)
def test_what_no_parser_takes(parse):
    for text in ("", " ", "nan", "-1", "-inf", "K", "1x", "1.2.3", "1 000", "25,000,000", "1e99999", "9" * 5000):
        with pytest.raises(ValueError, match=r"^wanted "):
            parse(text)


def test_what_is_ambiguous_or_infinite():
    for parse, text in ((parse_rate, "10gb/s"), (parse_rate, "inf"), (parse_bytes, "1,5G"), (parse_count, "1.5")):
        with pytest.raises(ValueError, match=r"^wanted "):
            parse(text)


def test_any_size_is_exact_in_any_case():
    draw = random.Random(3)
    for _ in range(2000):
        number, power = draw.randrange(10 ** draw.randint(1, 14)), draw.randint(1, 4)
        ending, base = draw.choice([("", 1024), ("iB", 1024), ("B", 1000)])
        unit = "".join(draw.choice([letter.lower(), letter.upper()]) for letter in " KMGT"[power] + ending)
        text = f"{number // 100}.{number % 100:02}{draw.choice(['', ' '])}{unit}"
        assert parse_bytes(text) == number * base**power // 100, text


def test_any_text_gives_a_value_or_a_sentence():
    draw = random.Random(4)
    for _ in range(3000):
        text = "".join(draw.choices([*"00199..e+-_, KMBbis/²٣", "inf", "bit", "ps"], k=draw.randint(1, 6)))
        for parse in PARSERS:
            try:
                value = parse(text)
            except ValueError as wanted:
                assert str(wanted).startswith("wanted "), text
            else:
                assert all(each >= 0 for each in (value if isinstance(value, list) else [value])), text


def options(*words):
    parser = argparse.ArgumentParser()
    commands = parser.add_subparsers()
    for command in (advise, bench, tune):
        command.add_parser(commands)
    return parser.parse_args(words)


def test_options():
    assert options("bench", "allreduce", "--sizes", "1KiB:16K:4").sizes == [1024, 4096, 16384]
    assert options("bench", "allreduce", "--sizes", "0,64KB,1M,").sizes == [0, 64000, 1 << 20]
    assert options("tune", "--most", "4M").most == 4 << 20
    assert options("advise", "--buckets", "1MiB,1MB,1M,").buckets == [1 << 20, 10**6, 1 << 20]
    asked = options("advise", "--parameters", "1M", "--bandwidth", "1G", "--latency", "50us")
    assert (asked.parameters, asked.bandwidth, asked.latency) == (10**6, 1e9, 5e-5)


@pytest.mark.parametrize("option", ["--parameters", "--buckets", "--bandwidth", "--latency", "--seconds"])
@pytest.mark.parametrize("value", ["inf", "nan", "-1"])
def test_an_option_without_a_finite_value(option, value, capsys):
    with pytest.raises(SystemExit):
        options("advise", f"{option}={value}")
    assert f"argument {option}: '{value}': wanted " in capsys.readouterr().err


def test_more_parameters_than_can_be_listed(capsys):
    assert pycoll.cli.main(["advise", "--parameters", "1e20", "--ranks", "2", "--bandwidth", "1G", "--latency", "0"])
    assert "the limit is 1e+13 parameters" in capsys.readouterr().err


def test_names_of_codecs():
    parse = pycoll.codec.parse
    assert parse(" INT8 ") == pycoll.Int8() and parse("None") is None
    assert parse("TopK: 0.7 % + Int8") == pycoll.TopK(0.007, values="int8")
    assert parse("RandomK:1%") == pycoll.RandomK(0.01)
    with pytest.raises(pycoll.InvalidArgument, match="topk:RATIO"):
        parse("topk:%")


SCRIPT = """
from __future__ import annotations
import argparse, dataclasses, torch
{imports}
argparse.ArgumentParser().parse_args()

@dataclasses.dataclass
class Config:
    width: int = WIDTH

def make():
    return torch.nn.Linear(Config().width, 8)

def fails():
    return 1 / 0

def pair():
    return make(), None
"""


@pytest.mark.parametrize("imports", ["from advised_layers import WIDTH", "from .advised_layers import WIDTH"])
def test_a_model_from_a_script_with_neighbours(imports, tmp_path):
    pytest.importorskip("torch")
    (folder := tmp_path / "advised").mkdir()
    (folder / "advised_layers.py").write_text("WIDTH = 5")
    (folder / "train.py").write_text(SCRIPT.format(imports=imports))
    if "from ." in imports:
        (folder / "__init__.py").touch()
    assert sum(bucket.count for bucket in workload.of_script(f"{folder}/train.py:make")[0]) == 5 * 8 + 8
    with pytest.raises(CommandError, match=r"raised ZeroDivisionError at .*train\.py:15"):
        workload.of_script(f"{folder}/train.py:fails")
    with pytest.raises(CommandError, match="returned a tuple, wanted a torch model"):
        workload.of_script(f"{folder}/train.py:pair")

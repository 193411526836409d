"""Jobs of pycoll.mapreduce whose ranks are lost, and which go on."""

import collections
import contextlib
import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
from support.launch import run_group
from support.survivors import die_within

import pycoll
from pycoll import mapreduce

WORDS = [f"w{i % 97}" for i in range(4000)]


@pytest.fixture
def texts(tmp_path: Path) -> str:
    folder = tmp_path / "texts"
    folder.mkdir()
    for i in range(8):
        (folder / f"{i}.txt").write_text("\n".join(WORDS[i * 500 : (i + 1) * 500]))
    return f"{folder}/*.txt"


@pytest.mark.sweep
@pytest.mark.parametrize("phase", ["map", "reduce", "sometime", "sometime later"])
@pytest.mark.parametrize("partition", ["hash", "range"])
def test_what_a_lost_rank_had_is_done_again(texts: str, tmp_path: Path, phase: str, partition: str) -> None:
    """And nothing else: the others' maps are not."""

    def body(comm: pycoll.Communicator) -> None:
        me, mapped = comm.rank, []

        def dies(now: str) -> None:
            if me == 1 and phase == now:
                os.kill(os.getpid(), signal.SIGKILL)

        def pairs(line: str) -> list[tuple[str, int]]:
            dies("map")
            if me == 1 and phase.startswith("sometime") and not mapped:
                die_within(0.02 if phase == "sometime" else 0.1, len(partition))
            mapped.append(line)
            return [(line, 1)]

        def total(key: str, values: Any) -> int:
            dies("reduce")
            return sum(values)

        out = str(tmp_path / "counts")
        result = mapreduce.run(
            mapreduce.text(texts), pairs, total, output=out, format="jsonl", partition=partition, on_failure="continue"
        )
        time.sleep(10 if me == 1 else 0)
        assert len(result.files) in (2, 3)
        print(json.dumps(mapped))

    lines = [json.loads(output.splitlines()[-1]) for output in run_group(3, body, 60, killed={1})]
    assert sum(map(len, lines)) <= len(WORDS)
    files = sorted((tmp_path / "counts").iterdir())
    counts = dict(json.loads(line) for file in files for line in file.read_text().splitlines())
    assert counts == collections.Counter(WORDS), files


def test_results_that_ranks_keep(texts: str) -> None:
    def body(comm: pycoll.Communicator) -> None:
        def total(key: str, values: Any) -> int:
            if comm.rank == 0:
                os.kill(os.getpid(), signal.SIGKILL)
            return sum(values)

        result = mapreduce.run(mapreduce.text(texts), mapreduce.Words(), total, on_failure="continue")
        print(json.dumps(dict(result)))

    one, other = (json.loads(output.splitlines()[-1]) for output in run_group(3, body, 60, killed={0}))
    assert {**one, **other} == collections.Counter(WORDS) and not one.keys() & other.keys()


def test_records_that_a_rank_alone_had() -> None:
    def body(comm: pycoll.Communicator) -> None:
        def pairs(x: int) -> list[tuple[int, int]]:
            if comm.rank == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            return [(x, 1)]

        with pytest.raises(pycoll.Error, match="lost ranks held the only copy of some records"):
            mapreduce.run(range(9), pairs, "sum", on_failure="continue")

    run_group(3, body, 60, killed={1})


@pytest.mark.parametrize("overwrite", [False, True])
def test_who_lists_the_files_is_lost(texts: str, tmp_path: Path, overwrite: bool) -> None:
    """The next one does; shards of a job before go only if they may."""
    old = tmp_path / "counts" / "part-00000-of-00003.jsonl"
    old.parent.mkdir()
    old.write_text('["old", 1]')

    def body(comm: pycoll.Communicator) -> None:
        source = mapreduce.text(texts)
        if comm.rank == 0:
            type(source).splits = lambda _: (time.sleep(0.5), os.kill(os.getpid(), signal.SIGKILL))
        how = {"output": str(old.parent), "format": "jsonl", "overwrite": overwrite, "on_failure": "continue"}
        with contextlib.nullcontext() if overwrite else pytest.raises(pycoll.InvalidArgument, match="overwrite=True"):
            mapreduce.run(source, mapreduce.Words(), "sum", **how)

    run_group(3, body, 60, killed={0})
    counts = dict(json.loads(line) for file in old.parent.iterdir() for line in file.read_text().splitlines())
    assert counts == (collections.Counter(WORDS) if overwrite else {"old": 1})

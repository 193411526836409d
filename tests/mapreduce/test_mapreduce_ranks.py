"""pycoll.mapreduce over ranks that are processes: within their memory, one of them killed, the example."""

import collections
from pathlib import Path

import numpy as np
import pytest
from support.launch import available, run_ranks

from pycoll import mapreduce
from pycoll.mapreduce import memory
from pycoll.runtime.environment.job_key import is_secure

TEXTS = sorted((Path(__file__).parents[2] / "pycoll" / "runtime").rglob("*.py"))
WORKER = Path(__file__).parents[1] / "workers" / "mapreduce_ranks.py"


def write_corpus(folder, words):
    rng = np.random.default_rng(1)
    for number in range(3):
        frequent, rare = rng.geometric(0.02, words // 6), rng.integers(0, 2_000_000, words // 6)
        text = " ".join(f"often{a} w{b}" for a, b in zip(frequent.tolist(), rare.tolist(), strict=True))
        (folder / f"{number}.txt").write_text(text.replace("often1 ", "often1\n"))


def test_the_default_budget_suits_a_large_process(monkeypatch):
    monkeypatch.setattr(memory, "resident", lambda: 8 << 30)
    assert dict(mapreduce.run(range(4), lambda i: [(i % 2, 1)], "sum")) == {0: 2, 1: 2}


@pytest.mark.slow
@pytest.mark.mpi
@pytest.mark.skipif(not available("mpi"), reason="no mpirun in this environment")
@pytest.mark.cold  # A fork has the pages of its server.
def test_memory_stays_within_its_budget(tmp_path):
    write_corpus(tmp_path, 1_200_000)
    # A rank has about 74 MB before the second job, which wants 16 MiB more at least. Certificates take 20 MB more.
    run = run_ranks(WORKER, 2, "mpi", [str(tmp_path), "115MB" if is_secure() else "95MB"], timeout=120)
    assert run.ok and run.stdout.count(": right") == 2, run


@pytest.mark.mpi
@pytest.mark.skipif(not available("mpi"), reason="no mpirun in this environment")
def test_a_rank_that_is_killed(tmp_path):
    write_corpus(tmp_path, 30_000)
    run = run_ranks(WORKER, 3, "shm", [str(tmp_path), "100MB", "die"], timeout=60, survive=True)
    assert run.stdout.count("PeerFailed, rank 1, mapreduce: in map:") == 2, run
    assert not run.timed_out, run


@pytest.mark.slow
@pytest.mark.skipif(not available("mpi"), reason="no mpirun in this environment")
def test_the_example(tmp_path):
    pytest.importorskip("tqdm")
    pytest.importorskip("matplotlib")
    example = Path(__file__).parents[2] / "examples" / "word_count.py"
    run = run_ranks(example, 2, "shm", ["--plot", f"{tmp_path}/plot.png", *map(str, TEXTS)], timeout=60)
    assert run.ok and (tmp_path / "plot.png").stat().st_size > 10_000, run
    lines = [line for path in TEXTS for line in path.read_text().split("\n")]
    counts = collections.Counter(word for line in lines for word in line.split())
    pairs = sum(len(set(line.split())) for line in lines)
    assert f"{counts.total()} words, {len(counts)} different ones, {pairs} pairs of word and line" in run.stdout, run
    most = sorted(counts.items(), key=lambda pair: (-pair[1], pair[0]))[:8]
    assert "most frequent: " + ", ".join(f"{word} {count}" for word, count in most) in run.stdout, run

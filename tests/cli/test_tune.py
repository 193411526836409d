"""What `pycoll tune` makes of its measurements."""

import argparse
import itertools
from types import SimpleNamespace

from pycoll.cli import tune
from pycoll.runtime.environment.tuning import load_rules


def test_no_choice_is_slower_than_the_default():
    for ring, tree in itertools.product([0.5, 0.96, 0.98, 1.0, 1.01, 2.0], repeat=2):
        times = {None: 1.0, "ring": ring, "tree": tree}
        for before in times:
            chosen = times[tune.fastest(times, before)]
            assert chosen <= 1.0 and chosen * tune.TIE <= min(times.values())


def test_a_range_ends_where_the_default_is_as_fast(tmp_path, monkeypatch):
    measured = iter([(2.0, 1.0), (0.5, 1.0), (0.5, 0.499), (1.01, 1.0)])

    def measure(comm, call, finish, names, seconds):
        assert names == [None, "pairwise", "dissemination", "multilevel", "mpi"]
        return dict(zip(names[:3], (1.0, *next(measured)), strict=True))  # These ranks have no MPI.

    monkeypatch.setattr(tune, "measure", measure)
    comm = SimpleNamespace(rank=0, node_rank=0, size=20, transport="tcp")
    args = argparse.Namespace(device="cpu", collectives="alltoall", least=80, most=640, factor=2, seconds=0.1)
    tune.write(tmp_path / "tuned.json", tune.measure_all(comm, args), "tcp", 20, "cpu")
    stored = [rule[3:5] for rule in load_rules(tmp_path / "tuned.json")]
    assert stored == [(80, "auto"), (160, "pairwise"), (320, "pairwise"), (640, "auto")]

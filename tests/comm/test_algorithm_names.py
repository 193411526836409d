"""Events, algo= and the manual name algorithms as the registry does. tests/cpp/test_selection.cc has more layouts."""

import re
from pathlib import Path

import numpy as np
import pytest
from support.launch import run_group

import pycoll
from pycoll import _core
from pycoll.codec import parse


def test_the_manual_lists_the_rows_of_the_registry():
    page = (Path(__file__).parents[2] / "docs" / "algorithms.md").read_text()
    rows = re.findall(r"^\| \[`(\w+)`\]\S* \| (.*?) \|", page, re.MULTILINE)
    every = _core.KINDS[1 : _core.KINDS.index("barrier") + 1]
    listed = {(name, kind) for name, kinds in rows for kind in (every if kinds == "all" else kinds.split(", "))}
    assert listed == {row[:2] for row in _core.algorithm_rows()}


def test_stored_numbers_keep_their_names():
    released = "auto ring tree doubling halving circulant pairwise direct hierarchical dissemination nccl"
    assert _core.ALGOS[:11] == released.split()


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_algo_accepts_the_name_in_an_event(transport):
    def rank(comm):
        def ran(kind, x, **options):
            getattr(comm, kind)(x, **options)
            name = comm.events()[-1]["algorithm"]
            getattr(comm, kind)(x, **options | {"algo": name})
            assert comm.events()[-1]["algorithm"] == name
            return name

        for count in (0, 6, 3000, 300_000):
            x = np.zeros(count, np.float32)
            for kind in _core.KINDS[1 : _core.KINDS.index("barrier")]:
                for algo in ["auto", *(name for name in pycoll.algorithms(kind) if name != "direct")]:
                    ran(kind, x, algo=algo, **({"out": x[: count // 3].copy()} if kind == "scatter" else {}))
            ran("allreduce", [x, x.copy()])
            for codec in ("int8", "topk:0.1", "tiles:0.06", "randomk:0.1", "shared"):
                ran("allreduce", x, codec=parse(codec))
        assert ran("allreduce", x, codec=parse("randomk:0.1"), algo="tree") == "tree"
        assert ran("allreduce", x, codec=parse("randomk:0.9")) == "ring"
        for shape in ((9000, 16), (16, 9000)):  # One factor is short enough for "direct", and the other is not.
            matrices = [np.ones(shape, np.float32)]
            ran("allreduce", matrices, codec=parse("powersgd:2"), feedback=pycoll.Feedback(matrices))
        assert ran("allgather", x, algo="hierarchical") == "circulant"
        if comm.transport == "tcp":
            with pytest.raises(pycoll.InvalidArgument, match="cannot run this call over"):
                comm.allreduce([np.zeros(1 << 22), np.zeros(1)], algo="direct")

    run_group(3, rank, transport=transport)

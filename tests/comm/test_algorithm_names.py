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
    page = (Path(__file__).parents[2] / "docs" / "reference" / "algorithms.md").read_text()
    rows = re.findall(r"^\| \[`(\w+)`\]\S* \| (.*?) \|", page, re.MULTILINE)
    every = _core.KINDS[1 : _core.KINDS.index("barrier") + 1]
    listed = {(name, kind) for name, kinds in rows for kind in (every if kinds == "all" else kinds.split(", "))}
    assert listed == {row[:2] for row in _core.algorithm_rows()}


def test_stored_numbers_keep_their_names():
    released = "auto ring tree doubling halving circulant pairwise direct hierarchical dissemination nccl"
    assert _core.ALGOS[:11] == released.split()


@pytest.mark.parametrize("codec", ["int4", "elias:2", "topk:0.05"])
def test_ring_and_tree_carry_a_codec_and_its_residual(codec):
    def rank(comm):
        x = np.random.default_rng(comm.rank).standard_normal(100_003, np.float32)
        exact, sent = comm.allreduce(x.copy()), {}
        for algo in "ring", "tree":
            feedback, total = pycoll.Feedback(x), np.zeros_like(x)
            for _ in range(3):
                total += comm.allreduce(x.copy(), codec=parse(codec), feedback=feedback, algo=algo)
            assert comm.events()[-1]["algorithm"] == algo
            sent[algo] = comm.allgather_object(feedback.report["wire_bytes"])
            np.testing.assert_allclose(total + comm.allreduce(feedback.residual.copy()), 3 * exact, atol=1e-4)
        assert max(sent["ring"]) < 1.05 * min(sent["ring"]) and max(sent["tree"]) > 1.5 * min(sent["tree"])
        assert max(sent["ring"] + sent["tree"]) < x.nbytes / 2

    run_group(5, rank, transport="tcp")


@pytest.mark.parametrize(("codec", "algo"), [("int8", "doubling"), ("topk:0.1", "halving"), ("tiles:0.06", "tree")])
def test_an_algorithm_that_cannot_carry_a_codec_is_refused(codec, algo):
    def rank(comm):
        with pytest.raises(pycoll.InvalidArgument, match=f'"{algo}", which cannot run this call with a codec'):
            comm.allreduce(np.ones(100, np.float32), codec=parse(codec), algo=algo)

    run_group(3, rank, transport="tcp")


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

"""Invariant sums have the bits of the documented tree, and collectives cross the links between sites once."""

import os
import runpy
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("ml_dtypes")

from support.launch import available, run_forked, run_group, run_ranks
from support.sum_order import check_invariant_sums, check_site_collectives, check_slow_hosts, regrouped, tree_sum

import pycoll
from pycoll.cli.advise.speeds import group_of
from pycoll.comm.internal import site_of

IS_QUICK = os.environ.get("PYCOLL_TEST_QUICK") == "1"


def on_ranks(size, body):
    run_group(size, body, timeout=400, op_timeout=120, transport="shm")


@pytest.mark.sweep
@pytest.mark.parametrize("size", [4, 1, 2, 3, 7, 17] if IS_QUICK else range(1, 18))
def test_invariant_sums_follow_the_tree(size, tmp_path):
    def body(comm):
        random = np.random.default_rng(size)
        nodes, sites = (random.integers(0, 3, size).tolist() for _ in range(2))
        layouts = [{}, {"nodes": range(size)}, {"nodes": nodes, "sites": sites}]
        for i, layout in enumerate(layouts):
            with regrouped(comm, tmp_path / str(i), invariant=True, **layout) as placed:
                check_invariant_sums(
                    placed, [size, i], 60 // max(size, 3) + (4 if IS_QUICK else 12), longest=400_000 // size
                )

    on_ranks(size, body)


@pytest.mark.parametrize("size", [3, 7] if IS_QUICK else range(3, 18))
def test_a_long_invariant_sum_goes_in_segments(size, tmp_path):
    """Each root has another schedule, and the segments outnumber the slots of the pipeline."""
    parts = list(np.random.default_rng(0).standard_normal((size, 700_001), np.float32))
    wanted = tree_sum(parts, size)

    def body(comm):
        placed = regrouped(comm, tmp_path, nodes=range(size), invariant=True)
        assert (placed.allreduce(parts[comm.rank].copy(), "avg") == wanted).all()
        for root in range(size):
            placed.reduce(x := parts[comm.rank].copy(), "avg", root)
            assert (x == (wanted if comm.rank == root else parts[comm.rank])).all(), root

    on_ranks(size, body)


def test_what_cannot_be_invariant_is_refused(tmp_path):
    def body(comm):
        fixed, x = regrouped(comm, tmp_path / "a", invariant=True), np.ones((64, 64), np.float32)
        for how in ({"codec": "int8"}, {"codec": pycoll.PowerSGD()}, {"algo": "ring"}):
            with pytest.raises(pycoll.InvalidArgument, match="PYCOLL_INVARIANT=1"):
                fixed.allreduce(x, **how)
        assert (fixed.allreduce(x, "max", algo="ring") == 1).all()
        assert (fixed.dup().allreduce(x, algo="halving") == 3).all()
        with pytest.raises(pycoll.MismatchError, match="PYCOLL_INVARIANT differs between rank 1"):
            regrouped(comm, tmp_path / "b", invariant=comm.rank == 1)

    on_ranks(3, body)


@pytest.mark.sweep
@pytest.mark.parametrize("sites", ["00100", "0101", "0120112", "0011223333"])
@pytest.mark.extended
def test_collectives_between_sites_are_right(sites, tmp_path):
    def body(comm):
        nodes = [f"{site} {rank // 4}" if len(sites) > 5 else rank for rank, site in enumerate(sites)]
        check_site_collectives(regrouped(comm, tmp_path, nodes=nodes, sites=sites), len(sites), 15 if IS_QUICK else 60)

    on_ranks(len(sites), body)


def test_a_site_sends_an_array_once(tmp_path):
    """Rank 2 is a site of its own, so all that it sends crosses. A ring would send 1.6 times the array."""

    def body(comm):
        placed, x = regrouped(comm, tmp_path, nodes=range(5), sites="00100"), np.ones(250_000, np.float32)
        part = placed.split(0, -comm.rank)
        assert site_of(part) == [0, 0, 1, 0, 0]
        for share, call in (
            (1, lambda: part.allreduce(x)),
            (1, lambda: placed.broadcast(x, 2)),
            (0, lambda: placed.broadcast(x, 0)),
            (1, lambda: placed.reduce(x, root=1)),
            (0.2, lambda: placed.allgather(x[:50_000])),
            (0.8, lambda: placed.reduce_scatter(x)),
            (0.26, lambda: placed.allreduce(x, codec="int8")),
        ):
            before = placed.stats()["wire_bytes"] + part.stats()["wire_bytes"]
            call()
            sent = placed.stats()["wire_bytes"] + part.stats()["wire_bytes"] - before
            assert comm.rank != 2 or abs(sent / x.nbytes - share) < 0.01, (share, sent)

    on_ranks(5, body)


@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_a_slow_host_sends_a_list_of_arrays_once(dtype, tmp_path):
    """Ranks 1 and 3 are sites of their own. With a chunk each, they would send 1.6 payloads."""

    def body(comm):
        check_slow_hosts(regrouped(comm, tmp_path, nodes=range(5), sites="01020"), [1, 3], dtype)

    on_ranks(5, body)


def test_a_codec_applies_between_sites_alone(tmp_path):
    """Each site's sum is a multiple of 127, which int8 carries exactly. The ranks' own numbers are not."""

    def body(comm):
        placed = regrouped(comm, tmp_path, nodes=range(4), sites="0011")
        noise = np.random.default_rng(0).integers(-999, 999, 65_536).astype(np.float32)
        x = 127 - noise if comm.rank % 2 else noise
        assert np.allclose(placed.allreduce(x.copy(), codec="int8"), 254, rtol=1e-6)
        assert np.allclose(placed.reduce_scatter(x, codec="int8"), 254, rtol=1e-6)
        assert np.allclose(placed.allgather(np.full(16_384, 127, np.float32), codec="int8"), 127, rtol=1e-6)
        assert not np.allclose(placed.allreduce(x.copy(), codec="int8", intra_node=True), 254, rtol=1e-3)

    on_ranks(4, body)


def test_a_codec_applies_inside_named_sites_that_are_hardly_faster(tmp_path):
    def body(comm):
        os.environ["PYCOLL_SITES"] = "0,1/2,3/speedup=2"
        placed, x = regrouped(comm, tmp_path, nodes=range(4)), np.ones(65_536, np.float32)
        placed.allreduce(x, codec="int8")
        assert site_of(placed) == [0, 0, 1, 1] and placed.events()[-1]["wire_bytes"] < x.nbytes / 2

    on_ranks(4, body)


@pytest.mark.slow
def test_advise_measures_the_link_between_sites(tmp_path):
    def body(comm):
        group = group_of(regrouped(comm, tmp_path, nodes=range(5), sites="01010"), 0.001)
        assert (group.nodes, group.per_node, group.per_host) == (2, 2, 1)
        group = group_of(regrouped(comm, tmp_path / "slow", nodes="01123", sites="01112"), 0.001)
        assert (group.nodes, group.per_node, group.sites) == (4, 1, (1, 1, 2))

    on_ranks(5, body)


@pytest.mark.slow
@pytest.mark.mpi
@pytest.mark.skipif(not available("mpi"), reason="no mpirun")
def test_invariant_sums_over_mpi(tmp_path):
    (script := tmp_path / "rank.py").write_text(
        "import pycoll, support.sum_order\nsupport.sum_order.check_invariant_sums(pycoll.init(), 5, 30)"
    )
    run = run_ranks(script, 3, "mpi", env={"PYCOLL_INVARIANT": "1", "PYTHONPATH": str(Path(__file__).parents[1])})
    assert run.ok, run


@pytest.mark.slow
def test_the_example_trains_to_the_same_bits(tmp_path, monkeypatch):
    pytest.importorskip("sklearn.datasets")
    main = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "same_bits.py"))["main"]

    def printed(size, invariant):
        def body(comm):
            placed = regrouped(comm, tmp_path / f"{size}-{invariant}", invariant=invariant)
            monkeypatch.setattr(pycoll, "init", lambda: placed)
            main()

        return run_forked(size, body, transport="shm")[0].output.partition("accuracy ")[2]

    assert printed(1, True) == printed(2, True) == printed(4, True) != printed(4, False)
    assert float(printed(1, False).partition("%")[0]) > 90

"""Collectives on the memory of CUDA devices: the same cases as those of host arrays, with the same results."""

import re
from pathlib import Path

import cuda_stand_in
import pytest
from support.devices import on_device, why_none
from support.launch import run_ranks
from support.starts import Start, over_ranks

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(bool(why_none()), reason=why_none())]

LAUNCHES = ("device_launches.an_allreduce_is_one_kernel", "device_launches.codecs_only_enqueue")


@over_ranks(
    Start("shm", 2, "collectives", **on_device(seed=1)).slow(),
    Start("shm", 1, "collectives", **on_device(seed=2)),
    Start("shm", 2, "device_late_peers", **on_device(seed=1)),
    Start("mpi", 2, "device_late_peers", **on_device(seed=2)),
    Start("shm", 4, "collectives", **on_device(seed=3)).campaign(),
    Start("mpi", 3, "collectives", **on_device(seed=4)).slow(),
)
def test_collectives(start, case):
    start.check(case)


@over_ranks(
    Start("shm", 3, "device_arrays", **on_device(seed=5)),
    Start("shm", 2, "device_arrays", **on_device(seed=6, no_ipc=1, no_files=1)).slow(),
    Start("shm", 3, "device_arrays", **on_device(seed=11, no_ipc=1)).slow(),
    Start("shm", 2, "device_arrays", **on_device(seed=7, devices=2)),
    Start("mpi", 2, "device_arrays", **on_device(seed=8)).slow(),
)
def test_device_arrays(start, case):
    start.check(case)


@over_ranks(Start("shm", 3, "device_pipeline", **on_device(seed=12)).slow())
def test_long_arrays(start, case):
    start.check(case)


@over_ranks(
    Start("shm", 3, "device_compressed", **on_device(seed=15, devices=3)),
    Start("shm", 6, "device_compressed", **on_device(seed=16, devices=6, no_peer=1)).campaign(),
)
def test_codecs_between_peers(start, case):
    start.check(case)


@pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="the stand-in counts the calls")
@over_ranks(
    Start("shm", 2, *LAUNCHES, **on_device(devices=2)),
    Start("shm", 8, *LAUNCHES, **on_device(devices=8)).campaign(),
)
def test_calls_of_cuda(start, case):
    start.check(case)


NETWORK = {"PYCOLL_TRANSPORT": "tcp", "PYCOLL_INTERFACE": "lo"}
ALL_CODECS = ("device_compressed.non_finite_values", "device_compressed.top_k_of_clustered_entries_and_zeros")


@pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="the stand-in counts calls and bytes")
@over_ranks(
    Start("shm", 2, "device_network", **on_device(seed=21, devices=2) | NETWORK).slow(),
    Start("shm", 3, *ALL_CODECS, "device_bus.only_entries_cross", **on_device(seed=22, races=1) | NETWORK),
    Start("shm", 18, *ALL_CODECS, **on_device(seed=23) | NETWORK).campaign(),
)
@pytest.mark.extended
def test_between_machines(start, case):
    start.check(case)


@pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="the stand-in counts the bytes")
@over_ranks(
    Start("shm", 2, "device_bus.own_chunks_stay", **on_device(devices=2, no_peer=1, races=1)),
    Start("shm", 3, "device_bus.own_chunks_stay", **on_device(devices=3, no_peer=1, races=1)).slow(),
)
def test_without_peer_access(start, case):
    start.check(case)


@pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="the stand-in counts the time slices")
@over_ranks(
    Start(
        "shm",
        2,
        "device_launches.no_kernel_waits_for_a_rank_whose_turn_it_takes",
        "device_pipeline",
        "device_compressed.halves",
        "device_graphs",
        **on_device(seed=13, turns=cuda_stand_in.LIBRARY.parent),
    ).slow()
)
def test_ranks_that_take_turns_on_a_device(start, case):
    start.check(case)


@pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="its streams are the stand-in's")
@over_ranks(
    Start("shm", 2, "device_order", "collectives.uneven", **on_device(seed=5, races=1)),
    Start("shm", 3, "device_order", **on_device(seed=6, races=1)).campaign(),
)
@pytest.mark.slow
def test_order_among_the_work_of_streams(start, case):
    start.check(case)


@pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="its graphs are the stand-in's")
@over_ranks(
    Start("shm", 3, "device_graphs", **on_device(seed=9)),
    Start("shm", 2, "device_graphs.after_a_warm_up", PYCOLL_ALGO="ring", **on_device(seed=14)).slow(),
    Start("shm", 2, "device_graphs", **on_device(seed=10, no_ipc=1, no_files=1)).slow(),
)
def test_graphs(start, case):
    start.check(case)


@pytest.mark.slow
@pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="needs a device that can be kept from its work")
def test_a_rank_dies_while_devices_wait_for_its():
    ended = run_ranks(Path(__file__).parents[1] / "workers" / "device_death.py", 3, env=on_device(), survive=True)
    assert len(re.findall(r"was told: .*rank 2", ended.stdout)) == 4, ended

"""Codecs give the same bytes with any number of threads, and a rank takes only its own cores."""

import os

import numpy as np
import pytest
from support.launch import run_group

import pycoll
from pycoll import _core
from pycoll.codec import decode, encode
from pycoll.runtime.bootstrap.codec_threads import Allowance, own_cores

NORMAL = np.random.default_rng(0).standard_normal(800_003, np.float32)
ARRAYS = NORMAL, np.ones_like(NORMAL), np.sort(abs(NORMAL)), np.where(NORMAL > 4, np.nan, NORMAL * (NORMAL > 3))


def round_trip(x, codec, threads):
    _core.set_codec_threads(threads)
    wire = encode(x, codec, residual=(residual := x / 8))
    return hash((wire.tobytes(), residual.tobytes(), decode(wire).tobytes()))


def test_the_bytes_are_those_of_one_thread():
    def body(_):
        objects = pycoll.Int4(rounding="stochastic"), pycoll.TopK(0.01, exact=False), pycoll.TopK(0.6)
        for codec in "int8", "sign", "int2", "elias:2", "tiles:0.03", "topk:0.01", *objects:
            for x in ARRAYS:
                assert len({round_trip(x, codec, threads) for threads in (1, 2, 5)}) == 1, codec

    run_group(1, body)


def test_helpers_flush_denormals_if_the_caller_does():
    torch = pytest.importorskip("torch")

    def body(_):
        x = np.tile(NORMAL, 8) * np.float32(1e-37)
        kept = round_trip(x, "int8", 3)
        if torch.set_flush_denormal(True):
            assert round_trip(x, "int8", 3) == round_trip(x, "int8", 1) != kept

    run_group(1, body)


def test_a_fork_starts_helpers_of_its_own():
    def body(_):
        wanted = round_trip(NORMAL, "elias:2", 3)
        if (child := os.fork()) == 0:
            os._exit(round_trip(NORMAL, "elias:2", 3) != wanted or len(os.listdir("/proc/self/task")) != 3)
        assert os.waitpid(child, 0)[1] == 0

    run_group(1, body)


@pytest.mark.parametrize(
    ("ranks", "wanted"),
    [
        ([(0x0F, ()), (0xF0, ())], 4),
        ([(0x3F, ())] * 3, 2),
        ([(0x0F, ()), (0x0C, ())], 3),
        ([(0x03, ())] * 4, 0),
        ([(0xFFFF, ((7, 5.0),))] * 2, 2),
        ([(0xFFFF, ((7, 3.5),)), (0xFFFF, ((8, 1.0),))], 3),
    ],
    ids=["bound", "unbound", "overlapping", "crowded", "one quota", "two containers"],
)
def test_a_ranks_own_cores(ranks, wanted):
    machine = [Allowance(*each) for each in ranks]
    assert own_cores(machine[0], machine) == wanted


@pytest.mark.parametrize(("setting", "wanted"), [("", 1), (" 3 ", 3)])
def test_a_subgroup_of_a_full_host_gets_no_helpers_unless_the_user_asks(setting, wanted, monkeypatch):
    monkeypatch.setenv("PYCOLL_CODEC_THREADS", setting)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})

    def body(comm):
        comm.split(comm.rank)
        assert _core.codec_threads() == wanted

    run_group(1, lambda _: pycoll.loopback.run(2, body))

"""algo="nccl": dense collectives by an installed NCCL, here by one whose ranks meet in shared memory."""

import json
import os
import sys
import time
from contextlib import nullcontext
from functools import partial

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from support.devices import on_device
from support.launch import check_command, run_forked, run_group, run_ranks
from support.namespaces import missing, run_on_hosts
from support.starts import Start, over_ranks
from support.waiting import DEADLINE, NEVER, Flags

import pycoll

pytest.importorskip("torch")
pytestmark = [
    pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not()),
    pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="its devices are the stand-in's"),
]
FOUND = {"PYCOLL_NCCL": str(cuda_stand_in.NCCL)}


@over_ranks(
    Start("shm", 2, "nccl", **on_device(seed=1, devices=2), **FOUND).extended(),
    Start("shm", 3, "nccl", **on_device(seed=2, devices=3, races=1), **FOUND).campaign(),
    Start("mpi", 2, "nccl", **on_device(seed=3, devices=2), **FOUND).slow(),
)
def test_collectives(start, case):
    start.check(case)


def begin(comm, device=None, **settings):
    """In a forked rank: an array on a device of its own, or on that one; settings: of the environment."""
    os.environ.update(FOUND | settings)
    runtime.forget()
    runtime.configure(devices=2)
    own = comm.rank if device is None else device
    runtime.call("cudaSetDevice", own)
    return DeviceArray(np.ones(5000), own, Stream())


def refused(comm, settings, device):
    x = begin(comm, device, **settings[comm.rank])
    for _ in range(2):
        with pytest.raises(pycoll.InvalidArgument) as refusal:
            comm.allreduce(x, algo="nccl")
    comm.allreduce(x)  # the ranks are in step
    assert (x.get() == 2).all()
    print(refusal.value)


@pytest.mark.parametrize(
    ("settings", "device", "words"),
    [
        (({}, {}), 0, "wants a GPU for each rank, and ranks 0 and 1 share that at 0000:01:00.0"),
        (({}, {"PYCOLL_NCCL": "/nowhere.so"}), None, "rank 1 has none (/nowhere.so"),
        (({"STAND_IN_NCCL": "21000"}, {}), None, "rank 0 has version 2.10.0, wanted 2.14 or newer"),
        (({}, {"STAND_IN_NCCL": "22705"}), None, "rank 0 has 2.23.4, rank 1 2.27.5"),
    ],
)
def test_what_cannot_go_together_is_said_on_all_ranks(settings, device, words):
    ranks = run_forked(2, lambda comm: refused(comm, settings, device))
    assert [rank.code for rank in ranks] == [0, 0], [rank.output for rank in ranks]
    assert words in ranks[0].output and ranks[0].output == ranks[1].output


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
@pytest.mark.parametrize(("secure", "used"), [("", ["named"]), ("0", ["tuned", "named"]), ("1", [])])
def test_between_hosts_it_runs_only_where_it_is_chosen(tmp_path, caplog, secure, used):
    def body(rank):
        os.environ.update(PYCOLL_SECURE=secure, PYCOLL_TUNED=str(table))
        comm = pycoll.init(DEADLINE)
        x = begin(comm, PYCOLL_NCCL="/nowhere.so")
        for how, algo in ("tuned", None), ("named", "nccl"):
            with pytest.raises(pycoll.InvalidArgument, match="wants NCCL") if how in used else nullcontext():
                comm.allreduce(x, algo=algo)
        assert (x.get() == 2 ** (2 - len(used))).all()
        assert caplog.text.count("NCCL carries data between machines without encryption") == (not rank and not secure)

    entry = {"collective": "allreduce", "transport": "tcp", "ranks": 2, "bytes": 0, "algo": "nccl", "device": "cuda"}
    (table := tmp_path / "tuned.json").write_text(json.dumps({"version": 1, "entries": [entry]}))
    run_on_hosts((0, 1), body)


def failing(comm, trouble, error):
    x = begin(comm, STAND_IN_NCCL=trouble)
    comm.barrier()
    comm.timeout = 2
    with pytest.raises(error):
        for _ in range(3):
            comm.allreduce(x, algo="nccl")
    x.get()


@pytest.mark.parametrize(("trouble", "error"), [("never", pycoll.Timeout), ("late", pycoll.Error)])
def test_failures_of_nccl_are_errors(trouble, error):
    run_group(2, lambda comm: failing(comm, trouble, error))


def wait_for_the_dead(comm, enqueued):
    x = begin(comm)
    comm.allreduce(x, algo="nccl")
    if comm.rank == 1:
        x.stream.call(lambda: time.sleep(NEVER))  # its device has not begun when its process ends
        comm.allreduce(x, algo="nccl", wait=False).wait()
        enqueued.wait(0)
        os._exit(3)
    work = comm.allreduce(x, algo="nccl", wait=False)
    enqueued.set(0)
    with pytest.raises(pycoll.PeerFailed):
        work.synchronize()
    assert DeviceArray(np.arange(5.0), 0, x.stream).get().sum() == 10  # the device goes on


def test_a_device_does_not_wait_for_a_dead_rank():
    survivor, _ = run_forked(2, partial(wait_for_the_dead, enqueued=Flags()), op_timeout=NEVER)
    assert survivor.code == 0, survivor.output


@pytest.mark.slow
def test_tune_measures_it_for_arrays_on_devices(tmp_path):
    table = tmp_path / "tuned.json"
    sizes = ["--collectives", "allreduce", "--most", "64", "--seconds", "0.01"]
    line = [sys.executable, "-m", "pycoll.cli", "tune", "--device", "cuda", *sizes, "--output", str(table)]
    env = os.environ | FOUND | cuda_stand_in.environment({"torch": 1, "devices": 2, "seed": 0})
    check_command(line, 120, env=env)
    (entry,) = json.loads(table.read_text())["entries"]
    assert (entry["collective"], entry["device"], entry["bytes"]) == ("allreduce", "cuda", 64)

    # What the table says of devices holds for their arrays alone.
    table.write_text(json.dumps({"version": 1, "entries": [entry | {"algo": "nccl"}]}))
    program = tmp_path / "program.py"
    program.write_text(CHOICE)
    run = run_ranks(program, 2, env=on_device(devices=2) | {"PYCOLL_TUNED": str(table), "PYCOLL_NCCL": "/nowhere.so"})
    assert run.ok and run.stdout.count('algo "nccl" wants NCCL') == 2, run


CHOICE = """
import numpy as np, pycoll
from support.devices import to_device
comm = pycoll.init()
assert comm.allreduce(np.ones(100))[0] == 2
try:
    comm.allreduce(to_device(np.ones(100)))
except pycoll.InvalidArgument as refusal:
    print(refusal, flush=True)
"""

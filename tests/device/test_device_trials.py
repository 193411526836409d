"""Ways between GPUs are used after a trial. Where one fails, all ranks take the next, and the log says why."""

import json
import logging
import os
import sys
import time

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from support.cuda_calls import calls_of_collectives
from support.devices import on_device
from support.launch import check_command, run_forked, run_group, run_ranks

import pycoll
from pycoll.runtime.environment.settings import Settings

pytestmark = [
    pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not()),
    pytest.mark.skipif(cuda_stand_in.has_gpu(), reason="its faults are the stand-in's"),
]
NCCL = {"PYCOLL_NCCL": str(cuda_stand_in.NCCL)}
COUNTS = (1000, 100_000)  # shown at once, and in a pipeline


class Warnings(logging.Handler):
    def emit(self, record):
        if record.levelno >= logging.WARNING:
            print("warned:", record.getMessage(), flush=True)


def begin(comm, **settings):
    """In a forked rank, which gets a device of its own."""
    os.environ.update(NCCL)
    runtime.forget()
    runtime.configure(**{"devices": comm.size} | settings)
    runtime.call("cudaSetDevice", comm.rank)
    logging.getLogger("pycoll").addHandler(Warnings())


def warnings_of(size, body):
    ranks = run_forked(size, body)
    assert [rank.code for rank in ranks] == [0] * size, [rank.output for rank in ranks]
    return [line for rank in ranks for line in rank.output.splitlines() if line.startswith("warned:")]


def sum_ordinary(comm, **options):
    for count in COUNTS:
        x = DeviceArray(np.arange(count) + float(comm.rank), comm.rank, Stream())
        comm.allreduce(x, **options)
        np.testing.assert_array_equal(x.get(), comm.size * np.arange(count) + sum(range(comm.size)))


def sum_symmetric(comm):
    for count in (1, 100_000, 100_000):
        x = DeviceArray.of(comm.empty(count, np.float64, device=f"cuda:{comm.rank}"))
        assert not x.get().any()
        x.set(comm.rank + 1)
        comm.allreduce(x)
        assert (x.get() == sum(range(comm.size + 1))).all()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("size", "settings", "words"),
    [
        (2, {"broken_peer": 1}, "by handles: rank 0: its GPU read wrong data from that of rank 1"),
        (3, {"broken_peer": 2}, "read wrong data"),
        (2, {"broken_peer": 3}, "rank 0: its GPU did not get what that of rank 1 wrote"),
        (2, {"broken_peer": 1, "no_ipc": 1}, "as files: rank 0: its GPU read wrong data"),
        (2, {"no_peer": 1, "no_files": 1}, "cudaErrorPeerAccessUnsupported"),
        (2, {"no_peer": 1}, "cuMemMap failed"),
    ],
)
def test_peer_access_that_does_not_work_is_not_used(size, settings, words):
    def body(comm):
        begin(comm, **settings)
        sum_ordinary(comm)
        sum_symmetric(comm)

    of_collectives, of_empty = warnings_of(size, body)
    assert words in of_collectives and "host memory" in of_collectives
    assert words in of_empty and "ordinary memory" in of_empty


@pytest.mark.parametrize("settings", [{}, {"no_ipc": 1}])
def test_ways_that_work_are_used_without_a_warning(settings):
    def body(comm):
        begin(comm, **settings)
        calls = calls_of_collectives(comm, lambda: (sum_ordinary(comm), sum_symmetric(comm)))
        assert "cudaIpcOpenMemHandle" in calls
        sum_ordinary(comm, algo="nccl")

    assert warnings_of(2, body) == []


def test_earlier_work_of_a_gpu_fails_no_trial():
    def body(comm):
        begin(comm)
        x = DeviceArray(np.ones(5), comm.rank, Stream())
        if comm.rank == 1:
            x.stream.call(lambda: time.sleep(4))  # longer than a trial's patience
        assert (comm.allreduce(x, algo="nccl").get() == 2).all()

    assert warnings_of(2, body) == []


@pytest.mark.parametrize("forcing", [(0, 1), (1,)])
def test_a_setting_of_any_rank_forces_host_memory(forcing):
    def body(comm):
        begin(comm, broken_peer=1, nccl="wrong")  # so a trial would warn
        os.environ["PYCOLL_CUDA_DIRECT"] = " Off" if comm.rank in forcing else "1"
        calls = calls_of_collectives(comm, lambda: (sum_ordinary(comm), sum_symmetric(comm)))
        assert "cudaIpcOpenMemHandle" not in calls
        sum_ordinary(comm, algo="nccl")

    assert warnings_of(2, body) == []


def test_other_words_for_the_setting_are_refused(monkeypatch):
    monkeypatch.setenv("PYCOLL_CUDA_DIRECT", "never")
    assert "PYCOLL_CUDA_DIRECT is 'never', wanted 0 or 1" in Settings.from_environment().refusal


@pytest.mark.parametrize(
    ("trouble", "words"), [("hangs", "was not done"), ("wrong", "wrong sum"), ("refuses", "unhandled system error")]
)
@pytest.mark.extended
def test_an_nccl_that_does_not_work_is_not_used(trouble, words):
    def body(comm):
        begin(comm, nccl=trouble if comm.rank == 1 else "")
        sum_ordinary(comm, algo="nccl")
        x, both = DeviceArray(np.full(3, comm.rank + 1.0), comm.rank), DeviceArray(np.zeros(6), comm.rank)
        assert comm.allgather(x, both, algo="nccl").get().tolist() == [1, 1, 1, 2, 2, 2]
        assert comm.reduce_scatter(both, x, algo="nccl").get().tolist() == [2 * comm.rank + 2] * 3
        comm.reduce(x, root=1, algo="nccl")
        assert comm.broadcast(x, root=1, algo="nccl").get().tolist() == [6] * 3

    (warning,) = warnings_of(2, body)
    assert words in warning and "own algorithms" in warning


def test_nor_is_it_between_ranks_that_share_no_memory():
    def body(comm):
        begin(comm, nccl="wrong")
        sum_ordinary(comm, algo="nccl")
        x = DeviceArray(np.full(3, comm.rank + 1.0), comm.rank)
        comm.reduce(x, root=1, algo="nccl")
        assert comm.broadcast(x, root=1, algo="nccl").get().tolist() == [3] * 3

    run_group(2, body, transport="tcp")


@pytest.mark.parametrize("way", ["peers", "host", "turns"])
def test_kernels_get_the_devices_address_of_registered_memory(way, tmp_path):
    def body(comm):
        begin(comm, other_address=1, no_ipc=int(way != "peers"), no_files=1)
        if way == "turns":  # the hosts then copy short inputs to the registered memory
            runtime.configure(turns=tmp_path)
            x = DeviceArray(np.ones(1000))
            assert (comm.allreduce(x).get() == 2).all()
            return
        sum_ordinary(comm)
        x = DeviceArray(np.ones(100_000, np.float32), comm.rank)
        np.testing.assert_allclose(comm.allreduce(x, codec=pycoll.Int8()).get(), 2, rtol=1 / 127)

    warnings_of(2, body)


TOO_OLD = "has compute capability 6.1, and pycoll's kernels want"  # what they were built for


def test_a_gpu_without_kernels_is_named():
    def body(comm):
        begin(comm, capability=61)
        with pytest.raises(pycoll.Error, match=TOO_OLD):
            sum_ordinary(comm)

    assert warnings_of(2, body) == []


ON_OLD_GPUS = """
import torch, torch.distributed as dist, pycoll.torch
dist.init_process_group("pycoll")
for async_op in (False, True):
    x = torch.full((1000,), dist.get_rank() + 1.0, device="cuda")
    work = dist.all_reduce(x, async_op=async_op)
    if work:
        work.wait()
    assert x.is_cuda and x.cpu().eq(3).all()
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_the_torch_backend_then_goes_through_the_host(tmp_path):
    pytest.importorskip("torch")
    program = tmp_path / "program.py"
    program.write_text(ON_OLD_GPUS)
    run = run_ranks(program, 2, "torchrun", env=on_device(torch=1, capability=61))
    assert run.ok and run.stderr.count(TOO_OLD) == 2, run


DOCTOR = """
import dataclasses, json
from pycoll.cli.doctor import check_gpu
print(json.dumps({check.name: dataclasses.asdict(check) for check in check_gpu.run_checks()}))
"""


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("settings", "wanted"),
    [
        ({"capability": 61}, {"CUDA": ("warn", TOO_OLD)}),
        ({"nccl": "wrong"}, {"CUDA": ("ok", "9.0"), "GPU peers": ("ok", "2 GPUs"), "NCCL": ("warn", "wrong sum")}),
        ({"broken_peer": 1}, {"CUDA": ("ok", "9.0"), "GPU peers": ("warn", "wrong data"), "NCCL": ("ok", "right")}),
    ],
)
def test_the_doctor_tries_the_gpus(settings, wanted):
    env = os.environ | NCCL | cuda_stand_in.environment({"devices": 2} | settings)
    done = check_command([sys.executable, "-c", DOCTOR], 120, env=env)
    checks = json.loads(done.stdout)
    assert checks.keys() == wanted.keys()
    for name, (status, words) in wanted.items():
        assert checks[name]["status"] == status and words in checks[name]["found"], checks[name]

"""CPU quotas, memory limits and freezers, in cgroups that the tests create below their own."""

import ctypes
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from support.launch import run_group

import pycoll
from pycoll import _core
from pycoll.runtime.environment import cgroup


@contextmanager
def nested_cgroups(controller: str, file: str) -> Iterator[tuple[Path, Path]]:
    """Yields that file of a new cgroup, and cgroup.procs of its child."""
    own = _core.cgroup_directories(controller)
    if not own or not os.access(own[-1], os.W_OK):
        pytest.skip("cgroups cannot be created")
    outer = Path(own[-1]) / f"pycoll-test-{os.getpid()}"
    (outer / "inner").mkdir(parents=True)
    try:
        if not (outer / file).exists():
            pytest.skip(f"cgroups have no {file}")
        yield outer / file, outer / "inner" / "cgroup.procs"
    finally:
        (outer / "inner").rmdir()
        outer.rmdir()


@pytest.mark.parametrize(
    ("ranks", "cpus"),
    [
        ([[], []], 2),
        ([[(1, 2.5)]] * 4, 2.5),
        ([[(1, 1)], [(2, 1)]], 2),
        ([[(1, 1.5), (2, 1)], [(1, 1.5), (3, 1)]], 1.5),
        ([[(1, 8), (2, 0.5)], [(1, 8)], []], 2.5),
    ],
)
def test_ranks_of_one_cgroup_share_its_quota(ranks: list[cgroup.Quotas], cpus: float) -> None:
    assert cgroup.granted_cpus(ranks) == cpus


def test_the_files_of_both_versions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    levels = [
        {"cpu.max": "150000 100000", "memory.max": 900, "memory.current": 100},
        {"cpu.max": "max 100000", "memory.max": "max"},
        {"cpu.cfs_quota_us": 5000, "cpu.cfs_period_us": 10000, "memory.limit_in_bytes": 80, "memory.usage_in_bytes": 7},
        {"cpu.cfs_quota_us": -1, "cpu.cfs_period_us": 10000, "memory.limit_in_bytes": 2**63 - 4096},
    ]
    for level, files in enumerate(levels):
        (tmp_path / str(level)).mkdir()
        for name, value in files.items():
            (tmp_path / str(level) / name).write_text(f"{value}\n")
    monkeypatch.setattr(cgroup, "_directories", lambda _: sorted(tmp_path.iterdir()))
    assert [cpus for _, cpus in cgroup._cpu_quotas.__wrapped__(0)] == [1.5, 0.5]
    assert cgroup.memory_limits() == [(900, 100), (80, 7)]


@pytest.mark.parametrize("file", ["cpu.cfs_quota_us", "cpu.max"])
def test_a_parents_quota_limits_the_cores(file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with nested_cgroups("cpu", file) as (quota, processes):
        quota.write_text("100000")
        monkeypatch.setattr(
            "pycoll.runtime.bootstrap.group.cpu_quotas", lambda: processes.write_text("0") and cgroup.cpu_quotas()
        )
        monkeypatch.setattr("pycoll.base.logger.log.info", lambda text, *values: print(text % values))
        assert "1 core here" in run_group(2, lambda comm: comm.barrier())[0]


@pytest.mark.sweep
@pytest.mark.parametrize("size", [3, 17])
@pytest.mark.parametrize(
    ("controller", "file", "frozen", "thawed"),
    [("freezer", "freezer.state", "FROZEN", "THAWED"), ("", "cgroup.freeze", "1", "0")],
)
def test_a_frozen_rank_is_removed_and_a_busy_one_is_not(
    size: int, controller: str, file: str, frozen: str, thawed: str
) -> None:
    def body(comm: pycoll.Communicator) -> None:
        job = pycoll.init(on_failure="continue")
        if comm.rank == 1 and size == 3:
            ctypes.PyDLL(None).usleep(800_000)  # This holds the GIL.
        assert job.allreduce(np.ones(1))[0] == size
        if comm.rank == 1:
            processes.write_text("0")
            os._exit(0)
        # A rank that is only lost at the timeout would outlast this timer, which ends the process.
        threading.Timer(30, lambda: (state.write_text(thawed), os._exit(1))).start()
        try:
            assert job.allreduce(np.ones(1))[0] == size - 1
        finally:
            state.write_text(thawed)

    with nested_cgroups(controller, file) as (state, processes):
        state.write_text(frozen)
        run_group(size, body, op_timeout=50, heartbeat=0.4)

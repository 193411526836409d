"""Runs a function on ranks that have a process group."""

import os
import tempfile

import pytest

from support.launch import run_forked

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402


def run(size, body, ends=(0, 0, 0), backend="pycoll"):
    """body(group) on ranks that torch.distributed knows; they end with these codes."""
    with tempfile.TemporaryDirectory(prefix="pycoll-test-") as folder:

        def rank(comm):
            os.environ["GLOO_SOCKET_IFNAME"] = "lo"
            torch.set_num_threads(1)
            dist.init_process_group(backend, f"file://{folder}/store", rank=comm.rank, world_size=comm.size)
            body(dist.group.WORLD)
            dist.destroy_process_group()

        ranks = run_forked(size, rank, timeout=60)
    assert [one.code for one in ranks] == list(ends[:size]), "\n".join(one.output for one in ranks)

"""torch.distributed over pycoll: every way to start, every collective, and what happens when a rank fails."""

import sys

import pytest
from support.launch import run_command, run_ranks
from support.starts import Start, over_ranks

from pycoll.runtime.control.sockets import free_port

pytest.importorskip("torch")

WORKERS = ("torch_collectives", "torch_groups")


@over_ranks(
    Start("shm", 2, *WORKERS, INIT_METHOD="mpi://", TORCH_DISTRIBUTED_DEBUG="DETAIL"),
    Start("torchrun", 3, *WORKERS, INIT_METHOD="env://").slow(),
    Start("mpi", 2, *WORKERS, INIT_METHOD="mpi://", TORCH_DISTRIBUTED_DEBUG="DETAIL"),
)
def test_collectives(start, case):
    """The ranks never import pycoll: torch finds the backend."""
    start.check(case)


def test_torch_multiprocessing(tmp_path):
    """tcp:// and file://, and again in the same processes."""
    port = free_port()
    program = tmp_path / "spawned.py"
    program.write_text(f"""
import pycoll.comm.world, torch, torch.distributed as dist, torch.multiprocessing as mp

def main(rank):
    pycoll.comm.lifetime._LAST_SECONDS = 1
    for method in ("tcp://localhost:{port}", "file://{tmp_path}/store", "tcp://localhost:{port}"):
        dist.init_process_group("pycoll", method, rank=rank, world_size=2)
        x = torch.full((3,), float(rank))
        dist.all_reduce(x)
        assert x.tolist() == [1, 1, 1]
        dist.destroy_process_group()
    dist.init_process_group("pycoll", "file://{tmp_path}/last", rank=rank, world_size=2)
    work = dist.irecv(torch.zeros(1), 1 - rank)  # that is never sent; and no destroy_process_group()
    dist.barrier()

if __name__ == "__main__":
    mp.spawn(main, nprocs=2)
    print("spawned ok")
""")
    done = run_command([sys.executable, program], 90)
    assert done.stdout == "spawned ok\n" and done.returncode == 0, done.stderr


@pytest.mark.slow
def test_a_rank_that_raises(tmp_path):
    """The other raises as well, and both end, though neither destroys the group."""
    program = tmp_path / "raises.py"
    program.write_text("""
import torch, torch.distributed as dist
dist.init_process_group("pycoll")
if dist.get_rank() == 1:
    raise ZeroDivisionError("on purpose")
work = dist.all_reduce(torch.ones(5), async_op=True)
try:
    work.get_future().wait()
except Exception as error:
    print("raised:", error, flush=True)
    assert not work.is_success()
    raise SystemExit(3)
""")
    run = run_ranks(program, 2, "torchrun", timeout=60)
    assert not run.timed_out and not run.ok and run.leftovers == [], run
    assert "ZeroDivisionError: on purpose" in run.stderr, run

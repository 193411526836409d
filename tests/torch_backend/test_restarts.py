"""torchrun starts ranks again after a loss, and they meet again: workers/restarts.py."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.launch import Run, run_ranks

from pycoll.runtime.control.sockets import free_port

torch = pytest.importorskip("torch")
TORCHRUN = Path(torch.distributed.__file__).with_name("run.py")
WORKER = str(Path(__file__).parents[1] / "workers" / "restarts.py")


@pytest.mark.slow
def test_a_rank_is_killed(tmp_path: Path) -> None:
    how = ["--standalone", "--nproc-per-node=3", "--max-restarts=2"]
    run = run_ranks(TORCHRUN, 3, "python", [*how, WORKER, str(tmp_path), "rank"])
    assert run.ok and "3 ranks, start 1, 30 in all" in run.stdout, run


@pytest.mark.cold  # A rank kills its parent.
@pytest.mark.slow
def test_a_node_is_lost(tmp_path: Path) -> None:
    """The other one goes on alone, as --nnodes=1:4 allows."""
    port = free_port()
    how = ["--nnodes=1:4", "--nproc-per-node=1", "--rdzv-backend=c10d", f"--rdzv-endpoint=localhost:{port}"]

    def node(who: str) -> Run:
        store = f"is_host={who == 'nobody'}"  # who has the store where all meet must not be lost
        meet = [
            "--rdzv-id=1",
            f"--rdzv-conf={store},last_call_timeout=2,keep_alive_interval=1,keep_alive_max_attempt=2",
        ]
        return run_ranks(TORCHRUN, 1, "python", [*how, *meet, "--max-restarts=3", WORKER, str(tmp_path), who])

    with ThreadPoolExecutor(2) as pool:
        lost, other = pool.map(node, ("node", "nobody"))
    assert lost.returncode == -9 and other.ok and "1 ranks, start 1, 15 in all" in other.stdout, f"{lost}\n{other}"

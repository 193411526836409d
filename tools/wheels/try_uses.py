"""Runs the README's three uses with the pycoll of this Python, outside the checkout. It needs torch and an MPI."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from pycoll.cli.run.mpirun import AS_ROOT

PROGRAMS = Path(sys.executable).parent
BACKEND = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
x = torch.ones(3)
dist.all_reduce(x)
assert x.tolist() == [4, 4, 4] and dist.group.WORLD.communicator.size == 4
dist.destroy_process_group()
"""
OPTIMIZER = """
import torch, pycoll
comm, model = pycoll.init(), torch.nn.Linear(4, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
optimizer = pycoll.DistributedOptimizer(optimizer, model.named_parameters(), codec="auto")
before = model.weight.detach().clone()
model(torch.full((4,), float(comm.rank))).sum().backward()
optimizer.step()
assert torch.allclose(before - model.weight, torch.tensor(0.5))
"""


def run(program: str, *words: object, **variables: str) -> None:
    env = os.environ | AS_ROOT | {"PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe"} | variables
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([PROGRAMS / program, *map(str, words)], check=True, timeout=600, cwd=folder, env=env)


if __name__ == "__main__":
    run("pycoll", "run", "-q", "-n", 4, sys.executable, "-c", BACKEND)
    for algorithm in ("ring", "tree"):
        bench = [PROGRAMS / "pycoll", "bench", "allreduce", "--algo", algorithm, "--sizes", "8,1M"]
        run("mpirun", "-n", 2, *bench, PYCOLL_TRANSPORT="mpi")
    run("pycoll", "run", "-q", "-n", 2, sys.executable, "-c", OPTIMIZER)
    print("The backend, the benchmarks under mpirun and the optimizer work.")

"""A rank inside nested launchers, and the inner launcher that a task of the outer one runs. See support/nesting.py."""

import json
import os
import subprocess
import sys
from datetime import timedelta


def train(case, rank, size, job):
    import torch
    import torch.distributed as dist

    import pycoll

    early = pycoll.init() if case["init"] == "before" else None
    dist.init_process_group(case["backend"], f"file://{case['folder']}/{job}", timedelta(seconds=120), size, rank)
    gradient = torch.full((1,), rank + 1.0)
    if case["tasks"] == 1:
        net = torch.nn.Linear(1, 1, bias=False)
        weight = torch.nn.init.zeros_(net.weight)
        optimizer = pycoll.DistributedOptimizer(torch.optim.SGD(net.parameters(), 1.0), net.named_parameters())
        net(gradient).backward()
        optimizer.step()
    else:  # torch's optimizers import Dynamo, which would double the table's time.
        weight = -pycoll.init().allreduce(gradient, "avg")
    comm = pycoll.init()
    first = early or comm
    result = [rank, first.rank, first.size, comm.rank, comm.size, weight.item()]
    if case["has_mpi"]:
        assert comm.mpi.allgather(rank) == list(range(size))
    os.write(1, f"result {json.dumps(result)}\n".encode())
    dist.barrier()
    dist.destroy_process_group()


def variables(case, local, node):
    rank, size = node * case["each"] + local, case["tasks"] * case["each"]
    return {"RANK": str(rank), "WORLD_SIZE": str(size), "MASTER_ADDR": case["host"], "MASTER_PORT": str(case["port"])}


def spawned(local, case, node):
    if case["inner"] == "spawn with variables":
        os.environ.update(variables(case, local, node))
    train(case, node * case["each"] + local, case["tasks"] * case["each"], case["port"])


def launch(case):
    names = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID")
    task = next((int(os.environ[name]) for name in names if name in os.environ), 0)
    node = case["tasks"] - 1 - task  # The inner launcher has the opposite order.
    inner, each, rank = case["inner"], str(case["each"]), [__file__, sys.argv[1], str(task)]
    if inner == "none":
        train(case, task, case["tasks"], case["port"])
    elif inner.startswith(("spawn", "fork")):
        import torch.multiprocessing

        torch.multiprocessing.start_processes(spawned, (case, node), case["each"], start_method=inner.split()[0])
    elif inner == "subprocess":
        places = [os.environ | variables(case, local, node) for local in range(case["each"])]
        children = [subprocess.Popen([sys.executable, *rank], env=env) for env in places]
        sys.exit(any(child.wait(300) for child in children))
    else:
        torchrun = f"torch.distributed.run --nproc-per-node {each}"
        nodes = f"--nnodes {case['tasks']} --node-rank {node} --master-addr {case['host']} --master-port {case['port']}"
        line = {
            "torchrun": f"{torchrun} {nodes}",
            "torchrun alone": f"{torchrun} --standalone --local-addr 127.0.0.1",
            "pycoll run": f"pycoll.cli run -q --keep-gloo --bind none -n {each}",
            "pycoll run without MPI": f"pycoll.cli run -q --keep-gloo --bind none --launcher env -n {each}",
        }[inner]
        os.execv(sys.executable, [sys.executable, "-m", *line.split(), *rank])


if __name__ == "__main__":
    case = json.loads(sys.argv[1])
    if len(sys.argv) == 2:
        launch(case)
    else:
        job = sys.argv[2] if case["is_job_per_task"] else case["port"]
        train(case, int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), job)

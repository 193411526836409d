"""What `pycoll run` takes from the Slurm job that it runs in: its nodes, and srun as the way to them."""

import os
import re
import shlex
from dataclasses import dataclass, replace

from ...errors import InvalidArgument
from ...runtime.environment.hostlist import Host, parse_hosts, place
from ..error import CommandError

# It takes a host and a command, as ssh does. The step gets all that the job has on the node, beside any other step.
_SRUN = "srun --quiet --overlap --whole --mpi=none --export=ALL -N1 -n1 --ntasks-per-node=1"
REMOTE_SHELL = shlex.join(["sh", "-c", f'exec {_SRUN} --nodelist="$1" /bin/sh -c "$2"', "srun"])
_NAMES = ("SLURM_JOB_ID", "SLURM_JOBID", "SLURM_JOB_NODELIST", "SLURM_NODELIST")


@dataclass(frozen=True)
class Allocation:
    """nodes: with the job's tasks on each as its slots. cpus: of each node, if Slurm says so."""

    nodes: list[Host]
    cpus: list[int]

    @property
    def tasks(self) -> int:
        return sum(node.ranks for node in self.nodes)

    def hosts_for(self, ranks: int) -> list[Host]:
        """Ranks fill the nodes' tasks in order. If there are more ranks than tasks, the nodes share them evenly."""
        return place(self.nodes if ranks <= self.tasks else [replace(node, slots=None) for node in self.nodes], ranks)


def changes_for_mpirun(ranks: int, *, is_local: bool) -> dict[str, str]:
    """Slurm's variables as mpirun is to see them, "" for those that it is not to see; none outside of Slurm.

    mpirun takes its hosts from the job, and a slot for each task. For ranks on this machine it is not to know of the
    job. Otherwise it still starts its daemons by srun, and each node gets as many slots as it can need.
    """
    if is_local:
        return {name: "" for name in _NAMES if name in os.environ}
    nodes = len(_counts("SLURM_TASKS_PER_NODE"))
    return {"SLURM_TASKS_PER_NODE": f"{ranks}(x{nodes})"} if nodes else {}


def step_tasks() -> int:
    """How many tasks the srun that started this process has; 0 in a batch script, under salloc, and without Slurm."""
    tasks = os.environ.get("SLURM_STEP_NUM_TASKS", "")
    return int(tasks) if tasks.isdecimal() else 0


def allocation() -> Allocation | None:
    """The job's nodes, for a batch script or salloc's shell. A task of srun has been given its node, so it has None."""
    name = next((name for name in ("SLURM_JOB_NODELIST", "SLURM_NODELIST") if os.environ.get(name)), None)
    if name is None or step_tasks():
        return None
    try:
        nodes = parse_hosts(name, os.environ[name])
    except InvalidArgument as wrong:
        raise CommandError(str(wrong)) from None
    if len(tasks := _counts("SLURM_TASKS_PER_NODE")) == len(nodes):
        nodes = [replace(node, slots=count) for node, count in zip(nodes, tasks, strict=True)]
    return Allocation(nodes, _counts("SLURM_JOB_CPUS_PER_NODE"))


def _counts(name: str) -> list[int]:
    """One number for each node, of a list such as "4(x2),3"."""
    found = re.findall(r"(\d+)(?:\(x(\d{1,6})\))?", os.environ.get(name, ""))
    return [int(count) for count, repeats in found for _ in range(int(repeats or 1))]

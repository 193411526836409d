"""Reads the nodes of the Slurm job that `pycoll run` runs in, and provides srun as the remote shell to them."""

import os
import re
import shlex
from dataclasses import dataclass, replace

from ...errors import InvalidArgument
from ...runtime.environment.hostlist import Host, parse_hosts, place
from ..error import CommandError

# This takes a host and a command, like ssh. The step gets all of the job's resources on the node, even beside others.
_SRUN = "srun --quiet --overlap --whole --mpi=none --export=ALL -N1 -n1 --ntasks-per-node=1"
REMOTE_SHELL = shlex.join(["sh", "-c", f'exec {_SRUN} --nodelist="$1" /bin/sh -c "$2"', "srun"])
_JOB_VARIABLES = ("SLURM_JOB_ID", "SLURM_JOBID", "SLURM_JOB_NODELIST", "SLURM_NODELIST")


@dataclass(frozen=True)
class Allocation:
    """A Slurm job's nodes, each with one slot per Slurm task, and each node's number of CPUs if Slurm reports it."""

    nodes: list[Host]
    cpus: list[int]

    @property
    def tasks(self) -> int:
        return sum(node.ranks for node in self.nodes)

    def hosts_for(self, ranks: int) -> list[Host]:
        """Returns the nodes with their numbers of ranks, filling each node's Slurm tasks in order.

        If there are more ranks than tasks, the ranks are divided evenly among the nodes.
        """
        return place(self.nodes if ranks <= self.tasks else [replace(node, slots=None) for node in self.nodes], ranks)


def changes_for_mpirun(ranks: int, *, is_local: bool) -> dict[str, str]:
    """Returns the Slurm variables to change for mpirun, with "" for those to unset. Outside Slurm there are none.

    mpirun takes its hosts from the Slurm job, with one slot for each Slurm task. If all ranks are local, the changes
    hide the Slurm job from mpirun. Otherwise they give each node `ranks` slots, and mpirun still starts its daemons by
    srun.
    """
    if is_local:
        return {name: "" for name in _JOB_VARIABLES if name in os.environ}
    nodes = len(_counts_per_node("SLURM_TASKS_PER_NODE"))
    return {"SLURM_TASKS_PER_NODE": f"{ranks}(x{nodes})"} if nodes else {}


def step_tasks() -> int:
    """Returns the number of tasks of the srun that started this process, or 0 if no srun did, as under salloc."""
    tasks = os.environ.get("SLURM_STEP_NUM_TASKS", "")
    return int(tasks) if tasks.isdecimal() else 0


def allocation() -> Allocation | None:
    """Returns the Slurm job's nodes in a batch script or salloc's shell, and None in a task that srun has started."""
    name = next((name for name in ("SLURM_JOB_NODELIST", "SLURM_NODELIST") if os.environ.get(name)), None)
    if name is None or step_tasks():
        return None
    try:
        nodes = parse_hosts(name, os.environ[name])
    except InvalidArgument as error:
        raise CommandError(str(error)) from None
    if len(tasks := _counts_per_node("SLURM_TASKS_PER_NODE")) == len(nodes):
        nodes = [replace(node, slots=count) for node, count in zip(nodes, tasks, strict=True)]
    return Allocation(nodes, _counts_per_node("SLURM_JOB_CPUS_PER_NODE"))


def _counts_per_node(name: str) -> list[int]:
    """Expands a variable such as "4(x2),3" into one number for each node."""
    found = re.findall(r"(\d+)(?:\(x(\d{1,6})\))?", os.environ.get(name, ""))
    return [int(count) for count, repeats in found for _ in range(int(repeats or 1))]

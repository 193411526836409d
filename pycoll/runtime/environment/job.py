"""Reads from a launcher's variables this process's rank, the world size, and rank 0's address."""

import os
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass

from ...errors import InvalidArgument
from .hostlist import parse_hosts

PORT = 29500  # torchrun's default, used if nothing names a port
BY_RANK = "RANK and WORLD_SIZE"  # the launcher of a Job with torchrun's variables
BY_SLURM = "SLURM_PROCID"


@dataclass(frozen=True)
class Job:
    """This process's rank in a job, and the job's rendezvous address.

    host, port: where rank 0 listens.
    launcher: the source of these values, such as "SLURM_PROCID".
    id: a string that is unique to the job, or "".
    root: the rank that listens and acts as rank 0 in the rendezvous. It can differ from 0 when ranks join a running
        job.
    inner: the name of its listener behind a shared port, or "".
    """

    rank: int
    size: int
    host: str
    port: int
    launcher: str
    id: str = ""
    root: int = 0
    inner: str = ""

    def __post_init__(self) -> None:
        if not (self.size > 0 and 0 <= self.rank < self.size and 0 < self.port < 1 << 16):
            raise InvalidArgument(
                f"init: {self.launcher} says that this is rank {self.rank} of {self.size}, with rank 0 at port "
                f"{self.port}; ranks count from 0, and ports from 1 to 65535"
            )


def find_job(env: Mapping[str, str] = os.environ) -> Job | None:
    """Returns the job that the variables of a launcher other than MPI describe, or None if there are none.

    Raises InvalidArgument if the variables are invalid, or contradict each other.
    """
    return _job_from_torchrun(env) or _job_from_kubeflow(env) or _job_from_kubernetes_index(env) or _job_from_slurm(env)


def launchers_id(job: Job, env: Mapping[str, str] = os.environ) -> str:
    """Returns the job id of the torchrun or Slurm step that started all of the job's ranks, or "" if none did."""
    if (run := env.get("TORCHELASTIC_RUN_ID", "none")) != "none" and env.get("WORLD_SIZE") == str(job.size):
        return f"torchrun {run}"
    step = env.get("SLURM_PROCID"), env.get("SLURM_STEP_NUM_TASKS")
    if "SLURM_JOB_ID" in env and step == (str(job.rank), str(job.size)):
        return f"Slurm {env['SLURM_JOB_ID']}.{env.get('SLURM_STEP_ID', '')}"
    return ""


def job_at(rank: int, size: int, address: str) -> Job:
    """Returns the job for explicit arguments, where `address` is rank 0's "host:port" or "host"."""
    host, colon, port = address.strip().rpartition(":")
    if not colon or address.strip().endswith("]"):
        host, port = address.strip(), str(PORT)
    if not port.isdecimal():
        raise InvalidArgument(f'init: address is {address!r}, wanted "host:port"')
    return Job(rank, size, host.strip("[]"), int(port), "the arguments")


def _job_from_torchrun(env: Mapping[str, str]) -> Job | None:
    """Reads RANK and WORLD_SIZE, as set by torchrun, `pycoll run`, torch.multiprocessing or the user."""
    if not all(name in env for name in ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")):
        return None
    size, local_size = number_in(env, "WORLD_SIZE"), number_in(env, "LOCAL_WORLD_SIZE", 1)
    if local_size > size > 1:  # Some clouds count nodes in WORLD_SIZE.
        raise InvalidArgument(
            f"init: WORLD_SIZE is {size} and LOCAL_WORLD_SIZE {local_size}, so WORLD_SIZE and RANK seem to count "
            "nodes; wanted the total number of processes and this process's global rank"
        )
    return Job(number_in(env, "RANK"), size, env["MASTER_ADDR"], number_in(env, "MASTER_PORT"), BY_RANK)


def _job_from_kubeflow(env: Mapping[str, str]) -> Job | None:
    """Reads the node variables that Kubeflow's trainer sets for torchrun, if each node has one process."""
    if not all(name in env for name in ("PET_NNODES", "PET_NODE_RANK", "PET_MASTER_ADDR")):
        return None
    local_size = env.get("PET_NPROC_PER_NODE", "1")
    if local_size != "1":
        raise InvalidArgument(
            f"init: PET_NPROC_PER_NODE is {local_size}, but nothing says which of them this process is; "
            "start it by torchrun"
        )
    port = number_in(env, "PET_MASTER_PORT", PORT)
    return Job(
        number_in(env, "PET_NODE_RANK"), number_in(env, "PET_NNODES"), env["PET_MASTER_ADDR"], port, "PET_NODE_RANK"
    )


def _job_from_kubernetes_index(env: Mapping[str, str]) -> Job | None:
    """Reads a Kubernetes Indexed Job, whose host names end with the index and whose manifest sets WORLD_SIZE."""
    if "JOB_COMPLETION_INDEX" not in env or "WORLD_SIZE" not in env:
        return None
    index = number_in(env, "JOB_COMPLETION_INDEX")
    own = socket.getfqdn()
    first = env.get("MASTER_ADDR") or re.sub(rf"^([^.]*)-{index}(?=\.|$)", r"\1-0", own)
    return Job(index, number_in(env, "WORLD_SIZE"), first, number_in(env, "MASTER_PORT", PORT), "JOB_COMPLETION_INDEX")


def _job_from_slurm(env: Mapping[str, str]) -> Job | None:
    """Reads the variables of an srun step, which the batch script itself does not have."""
    if not all(name in env for name in ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_STEP_NODELIST")):
        return None
    job, step = number_in(env, "SLURM_JOB_ID", 0), number_in(env, "SLURM_STEP_ID", 0)
    port = 12000 + (job * 64 + step) % 20000  # below the ephemeral ports
    first = first_host(env["SLURM_STEP_NODELIST"])
    return Job(number_in(env, "SLURM_PROCID"), number_in(env, "SLURM_STEP_NUM_TASKS"), first, port, BY_SLURM)


def first_host(hosts: str) -> str:
    """Returns the first host of a Slurm node list, such as node07 for "node[07-09,12],other"."""
    return parse_hosts("init: SLURM_STEP_NODELIST", hosts)[0].name


def number_in(env: Mapping[str, str], name: str, default: int | None = None) -> int:
    if name not in env and default is not None:
        return default
    if not env[name].strip().isdecimal():
        raise InvalidArgument(f"init: {name} is {env[name]!r}, wanted a whole number")
    return int(env[name])

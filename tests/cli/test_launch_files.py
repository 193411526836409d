"""examples/launch: files for other programs, which are not here, say what these and pycoll understand."""

import os
import re
from pathlib import Path

import pytest
from support.launch import run_command

from pycoll.runtime.environment.job import find_job

ROOT = Path(__file__).parents[2]
LAUNCH = ROOT / "examples" / "launch"


def read(name):
    return pytest.importorskip("yaml").safe_load((LAUNCH / name).read_text())


def test_compose():
    services = read("compose.yaml")["services"]
    jobs = [find_job(service["environment"]) for service in services.values()]
    assert [job.rank for job in jobs] == list(range(len(jobs)))
    assert {(job.size, job.host) for job in jobs} == {(len(services), next(iter(services)))}


def test_kubernetes():
    jobset = read("kubernetes.yaml")
    spec, (group,) = jobset["spec"], jobset["spec"]["replicatedJobs"]
    job = group["template"]["spec"]
    (container,) = job["template"]["spec"]["containers"]
    variables = {each["name"]: each.get("value", "") for each in container["env"]}
    ranks = [find_job(variables | {"JOB_COMPLETION_INDEX": str(i)}) for i in range(job["completions"])]
    assert [(rank.rank, rank.size) for rank in ranks] == [(i, job["parallelism"]) for i in range(len(ranks))]
    first = f"{jobset['metadata']['name']}-{group['name']}-0-0.{spec['network']['subdomain']}"
    assert {rank.host for rank in ranks} == {first} and "PYCOLL_SECRET" in variables
    kinds = pytest.importorskip("kubernetes_validate")
    kinds.validate(
        {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "x"}, "spec": job}, "1.30", strict=True
    )


def test_slurm(tmp_path):
    """With a srun of our own, which starts what it is given on two ranks."""
    srun = tmp_path / "srun"
    srun.write_text('#!/bin/sh\nshift\nfor rank in 0 1; do SLURM_PROCID=$rank "$@"; done\n')
    rank = tmp_path / "rank"
    rank.write_text('#!/bin/sh\necho "$SLURM_PROCID $OMP_NUM_THREADS $1"\n')
    for script in (srun, rank):
        script.chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_CPUS_PER_TASK": "4", "PYTHON": str(rank)}
    ran = run_command(["bash", LAUNCH / "slurm.sh"], 20, env=environment)
    program = re.findall(r"\S+\.py", (LAUNCH / "slurm.sh").read_text())[-1]
    assert ran.stdout.splitlines() == [f"{i} 4 {program}" for i in range(2)], ran
    assert (ROOT / program).exists()

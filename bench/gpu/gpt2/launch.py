"""Runs trainings on emulated hosts. NCCL accepts ranks on one GPU if their NCCL_HOSTID differs, and uses sockets."""

import gc
import json
import os
import shlex
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch._dynamo  # An optimizer imports it, which would take each fork seconds.
import torch.distributed as dist
from harness import BENCH
from harness.hosts import Forks, Hosts, bytes_sent, failure_of
from harness.launch import PYCOLL

from .methods import SPARSELOCO, distribute
from .train import Plan, Training, report, start_group

SSH = Path(__file__).with_name("ssh.sh")
UNLIMITED = "none"
LINK_SECONDS, LINK_STEPS = 2.0, (2, 9)  # Steps on a link are timed for so long, within these counts.


class Run(NamedTuple):
    """A training on an unlimited link. links: the rates at which a few more steps are timed afterwards."""

    method: str
    plan: Plan
    links: Sequence[str] = ()


def in_forks(hosts: Hosts, runs: Sequence[Run], timeout: float) -> Iterator[tuple[Run, dict[str, Any]]]:
    """Yields each run's result as it comes, or {"failed": why}. timeout: of each run.

    The runs share their processes, which saves starting CUDA and NCCL. After a failure, the rest get new ones.
    """
    left = list(runs)
    while left:
        with (
            tempfile.NamedTemporaryFile("r") as file,
            Forks(hosts, range(hosts.count), lambda rank: _rank(hosts, rank, left, Path(file.name))) as forks,
        ):
            deadline, text, is_over = time.monotonic() + timeout, "", False
            while not is_over:
                ends = forks.wait(0.2)
                codes = [end.returncode for end in ends]
                *lines, text = (text + file.read()).split("\n")
                for line in lines:
                    yield left.pop(0), json.loads(line)
                    deadline = time.monotonic() + timeout
                is_over = any(codes) or None not in codes or time.monotonic() > deadline
        if left:
            _set_rate(hosts, UNLIMITED)
            yield left.pop(0), {"failed": failure_of(ends)}


def under_pycoll_run(hosts: Hosts, plan: Plan, link: str, timeout: float) -> dict[str, Any]:
    """Runs train.py under `pycoll run --codec auto`. The result's "log" has what pycoll said."""
    addresses = ",".join(map(hosts.address, range(hosts.count)))
    # The launcher is on none of the hosts, since it would forward that host's NCCL_HOSTID to the others.
    command = [*PYCOLL, "run", "--codec", "auto", "--hosts", addresses, "--ssh", shlex.join([str(SSH), hosts.group])]
    path = os.pathsep.join(filter(None, [str(BENCH), os.environ.get("PYTHONPATH")]))
    with tempfile.NamedTemporaryFile("r") as file:
        _set_rate(hosts, link)
        command += ["-m", "gpu.gpt2.train", json.dumps(asdict(plan)), file.name]
        end = hosts.run(command, timeout, {"PYTHONPATH": path})
        _set_rate(hosts, UNLIMITED)
        result = json.loads(file.read() or "{}") | {"log": (end.stdout + end.stderr).splitlines()[-40:]}
    return result | ({"failed": failure_of([end])} if end.returncode != 0 else {})


def _rank(hosts: Hosts, rank: int, runs: Sequence[Run], file: Path) -> None:
    os.environ.update(NCCL_HOSTID=hosts.names[rank], LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    start_group(runs[0].plan.device)
    for run in runs:
        report(file, _train(hosts, run))
        gc.collect()
    _slowest(0, runs[0].plan.device)  # No rank leaves while another one needs it.


def _train(hosts: Hosts, run: Run) -> dict[str, Any]:
    training = Training(run.plan)
    distribute(training, run.method)
    _slowest(0, run.plan.device)
    sent = bytes_sent()
    result = training.run()
    result["sent_bytes"] = bytes_sent() - sent
    if run.links:
        result["step_seconds"] = {link: _step_seconds(hosts, training, link) for link in run.links}
        _set_rate_together(hosts, UNLIMITED, run.plan.device)
    if run.method == SPARSELOCO:
        training.optimizer.close()
    return result


def _step_seconds(hosts: Hosts, training: Training, link: str) -> float:
    """The median of a few steps. The first is left out, since TCP is still adapting to the link."""
    _set_rate_together(hosts, link, training.plan.device)
    first, (fewest, most) = _slowest(training.step(), training.plan.device), LINK_STEPS
    return statistics.median(training.step() for _ in range(min(most, max(fewest, int(LINK_SECONDS / first)))))


def _set_rate_together(hosts: Hosts, rate: str, device: str) -> None:
    if dist.get_rank() == 0:
        _set_rate(hosts, rate)
    _slowest(0, device)


def _set_rate(hosts: Hosts, rate: str) -> None:
    # To remove a limit fails where there is none.
    subprocess.run(hosts.rate_change(rate), check=rate != UNLIMITED, capture_output=rate == UNLIMITED, timeout=30)


def _slowest(seconds: float, device: str) -> float:
    """The maximum of all ranks. It is also a barrier."""
    value = torch.tensor([float(seconds)], device=device)
    dist.all_reduce(value, dist.ReduceOp.MAX)
    return value.item()

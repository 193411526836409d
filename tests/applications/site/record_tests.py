"""A pytest plugin for another project's suite. Each worker is a rank, and records its outcomes and its groups."""

import functools
import json
import os
import random

import numpy as np
import torch
import torch.distributed as dist
from sitecustomize import FOLDER, describe_groups

WORKER = os.environ.get("PYTEST_XDIST_WORKER")
RANK = int(WORKER.removeprefix("gw")) if WORKER else None
outcomes = {}
groups = []


def pytest_configure():
    destroy = dist.destroy_process_group

    @functools.wraps(destroy)
    def recording(group=None):
        if group in (None, dist.group.WORLD):
            groups.extend(describe_groups())
        destroy(group)

    dist.destroy_process_group = recording


def pytest_runtest_logstart():
    """Tests that set no seed get the same data in both runs, and other data on each rank."""
    if WORKER:
        for seed in (random.seed, np.random.seed, torch.manual_seed):
            seed(RANK)


def pytest_runtest_logreport(report):
    """A failure of a test's set-up or teardown is the test's, since its group is made and destroyed there."""
    if outcomes.get(report.nodeid) != "failed" and (report.when == "call" or not report.passed):
        outcomes[report.nodeid] = report.outcome


def pytest_sessionfinish():
    if WORKER:
        (FOLDER / f"outcomes-{RANK}.json").write_text(json.dumps(outcomes, indent=1))
        (FOLDER / f"groups-{RANK}.json").write_text(json.dumps(groups))

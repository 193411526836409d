"""The real Gloo, for tests that compare with it."""

import os
from unittest import mock

import torch
import torch.distributed as dist


def is_on_gloo(group):
    return type(group._get_backend(torch.device("cpu"))) is dist.ProcessGroupGloo


def new_gloo_group():
    """Of all ranks, also under `pycoll run`, and where the tests run as secure jobs."""
    with mock.patch.dict(os.environ, PYCOLL_REPLACE_GLOO="0", PYCOLL_SECURE="0"):
        group = dist.new_group(backend="gloo")
    assert is_on_gloo(group)
    return group

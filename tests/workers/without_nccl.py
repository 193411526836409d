"""without_nccl.py SCRIPT: runs a script for NCCL on the mock, with two ranks on each machine."""

import os
import runpy
import sys

import torch.distributed as dist

from pycoll.runtime.bootstrap import group
from pycoll.torch.group import make_group


def create(options, _):
    return make_group(options.store, options.group_rank, options.group_size, 60, options.group_id)


if __name__ == "__main__":
    group.node_key = lambda: f"machine {int(os.environ['RANK']) // 2}"
    dist.Backend.register_backend("another", create, extended_api=True, devices=["cuda"])
    init = dist.init_process_group
    dist.init_process_group = lambda _: init("cpu:pycoll,cuda:another")
    runpy.run_path(sys.argv[1], run_name="__main__")

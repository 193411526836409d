"""torch's backend imports only what it needs, and no import is left for a moment at which it could fail."""

import gc
import importlib.util
import json
import os
import sys

import pytest
from support.launch import run_command

from pycoll.base import lazy

needs_torch = pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs torch")

UNNEEDED = (
    *(
        "pycoll.codec",
        "pycoll.training.gradients",
        "pycoll.optim",
        "pycoll.data",
        "pycoll.runtime.security",
        "pycoll.cli",
        "pycoll.elastic",
    ),
    *(
        "pycoll.comm.world",
        "pycoll.comm.continuing",
        "pycoll.runtime.membership.join",
        "pycoll.runtime.bootstrap.tcp_rendezvous",
    ),
    *(
        "pycoll.runtime.environment.hostlist",
        "pycoll.runtime.monitor.exporters",
        "pycoll.torch.fsdp",
        "pycoll.torch.ddp.compression_hook",
    ),
    *("cryptography", "mpi4py", "torch._dynamo", "torch.distributed.fsdp", "torch.distributed.tensor"),
)

FAILING_JOB = """
import torch, torch.distributed as dist
import atexit, json, os, sys
rank, before, started = int(not os.fork()), set(sys.modules), set()
if rank == 0:  # What is registered first runs last.
    atexit.register(lambda: print(json.dumps([sorted(started - before), sorted(set(sys.modules) - started)])))
dist.init_process_group("pycoll", f"file://{os.getcwd()}/store", rank=rank, world_size=2)
started.update(sys.modules)
x, group = torch.ones(4), dist.new_group()
dist.all_reduce(x, group=group, async_op=True).wait()
dist.all_gather_into_tensor(torch.ones(8), x)
dist.reduce_scatter_tensor(torch.ones(2), x)
(dist.send if rank else dist.recv)(x, 1 - rank)
dist.destroy_process_group(group)
dist.barrier()
if rank:
    os._exit(0)
os.wait()
dist.all_reduce(x)
"""

LATER_USE = """
import torch, torch.distributed as dist
import gc, pickle, sys
dist.init_process_group("pycoll", store=dist.HashStore(), rank=0, world_size=1)
import pycoll
assert gc.isenabled() and "pycoll.codec" not in sys.modules
packages = pycoll, pycoll.torch, pycoll.trace
assert all(set(package.__all__) <= set(dir(package)) for package in packages)
assert not any(hasattr(package, name) for package in packages for name in ("absent", "a.b", "", "__wrapped__"))
comm = dist.group.WORLD.communicator
assert comm.allreduce(torch.ones(4), codec="bf16").tolist() == [1] * 4 and comm.metrics()
assert pickle.loads(b"cpycoll.codec.feedback\\nFeedback\\n.") is pycoll.Feedback
assert callable(pycoll.torch.state) and pycoll.comm.world.init is pycoll.init
assert callable(pycoll.codec.encode) and callable(pycoll.codec.parse)
from pycoll import *
from pycoll.comm import *
from pycoll.torch import *
from pycoll.trace import *
"""

OWN_IMPORT = """
import sys, typing, numpy, pycoll
before = set(sys.modules)
comm = pycoll.init()
comm.allreduce(numpy.ones(4, "f"), codec=pycoll.Int8()), comm.metrics(), pycoll.trace.Prometheus
assert "codec" in typing.get_type_hints(comm.allreduce)
assert not [name for name in sys.modules.keys() - before if name.startswith("pycoll")]
assert {"pycoll.runtime.membership.join", "pycoll.runtime.environment.ports"} <= before
"""


def run(program, folder):
    env = os.environ | {"PYCOLL_FLIGHT_DIR": str(folder), "PYCOLL_INTERFACE": "lo"}
    env.pop("PYCOLL_SECURE", None)
    command = [sys.executable, "-c", program]
    return run_command(command, 300, cwd=folder, env=env)


@pytest.mark.slow
@needs_torch
@pytest.mark.cold
def test_the_backend_imports_little_at_its_start_and_nothing_later(tmp_path):
    done = run(FAILING_JOB, tmp_path)
    assert "PeerFailed" in done.stderr and (tmp_path / "rank_0").exists(), done.stderr
    at_start, later = json.loads(done.stdout)
    assert "pycoll.comm" in at_start
    parts = "", ".key", ".user_key", ".generated_secret"
    for_the_key = {f"pycoll.runtime.security{part}" for part in parts}  # Every job has one.
    assert {name for name in at_start if name.startswith(UNNEEDED)} == for_the_key
    assert [name for name in later if name.startswith(("pycoll", *UNNEEDED))] == []


@needs_torch
def test_all_names_are_there_after_the_backend_has_started(tmp_path):
    done = run(LATER_USE, tmp_path)
    assert done.returncode == 0, done.stderr


@pytest.mark.quick
@pytest.mark.cold
def test_a_programs_own_import_loads_the_whole_communicator(tmp_path):
    done = run(OWN_IMPORT, tmp_path)
    assert done.returncode == 0, done.stderr


def test_the_collector_is_left_as_it_was():
    with pytest.raises(ImportError), lazy.collector_paused():
        with lazy.collector_paused():
            pass
        assert not gc.isenabled()
        raise ImportError
    assert gc.isenabled()


@needs_torch
def test_the_hook_finds_ddp_without_the_optimizers():
    program = (
        "import sys, torch, pycoll.torch; "
        "assert 'pycoll.optim.checks.model_wrappers' not in sys.modules; "
        "assert 'pycoll' in torch.nn.parallel.DistributedDataParallel._pre_forward.__code__.co_filename"
    )
    done = run_command([sys.executable, "-c", program], 120)
    assert done.returncode == 0, done

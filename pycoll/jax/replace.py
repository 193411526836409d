"""PYCOLL_REPLACE_JAX: decides whether pycoll can carry JAX's collectives on CPUs, and switches them over."""

import importlib
import os
import re
import sys

import jax

from _pycoll_startup.state import at_exit, started, unbind

from ..comm.world import init
from ..runtime.environment.job import find_job
from ..runtime.environment.launcher import mpi_size
from ..runtime.environment.settings import replaces_jax
from .groups import Groups

_IMPLEMENTATION = "jax_cpu_collectives_implementation"


def replace_gloo() -> None:
    """To be called before JAX makes its backends. Collective if JAX is distributed over the launcher's ranks."""
    replaces_jax()  # It raises for a word that is no flag.
    if not jax.distributed.is_initialized():
        return _leave_gloo("the program has not called jax.distributed.initialize()")
    job = find_job()
    launched, processes = job.size if job else mpi_size(), started.get("num_processes")
    if launched and processes and launched != processes:  # The other ranks may never call init().
        return _leave_gloo(f"JAX has {processes} processes, and the launcher has started {launched}")
    world = init()
    if world.size == 1 and processes != 1:
        return _leave_gloo("pycoll finds no other ranks; start them with pycoll run, torchrun, mpirun or srun")
    reasons = [f"rank {rank} {why}" for rank, why in enumerate(world.allgather_object(_obstacle())) if why]
    if reasons:
        unbind()
    else:
        groups = Groups(world.dup())
        importlib.import_module("pycoll._jax").attach(groups.world, groups.split)
        at_exit.append(groups.leave)
        jax.config.update(_IMPLEMENTATION, "mpi")
    if world.rank == 0 and reasons:
        _leave_gloo(reasons[0])
    elif world.rank == 0:
        sys.stderr.write("pycoll: PYCOLL_REPLACE_JAX is on: JAX's collectives on CPUs run over pycoll\n")
    return None


def _obstacle() -> str:
    """Why this rank cannot take part, or ""."""
    chosen = getattr(jax.config, _IMPLEMENTATION, None)
    if chosen != "gloo" or _IMPLEMENTATION.upper() in os.environ:
        return f"has set {_IMPLEMENTATION} to {chosen}"
    if (devices := _local_devices()) > 1:
        return f"has {devices} CPU devices, wanted one"
    try:
        library = importlib.import_module("pycoll._jax")
    except ImportError as error:
        return f"cannot load pycoll's library: {error}"
    if library.is_loaded():
        return ""
    if "MPITRAMPOLINE_LIB" in os.environ:
        return "has set MPITRAMPOLINE_LIB"
    return "has a jaxlib that has not loaded pycoll's library; set the variable before Python starts"


def _local_devices() -> int:
    """How many CPU devices JAX is about to make."""
    if (count := getattr(jax.config, "jax_num_cpu_devices", -1)) >= 0:
        return count
    return int([1, *re.findall(r"xla_force_host_platform_device_count=['\"]?(\d+)", os.getenv("XLA_FLAGS", ""))][-1])


def _leave_gloo(why: str) -> None:
    sys.stderr.write(f"pycoll: PYCOLL_REPLACE_JAX is set, but JAX keeps its own collectives: {why}\n")

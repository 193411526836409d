"""Decides whether pycoll can carry JAX's collectives on CPUs, and switches them over."""

import importlib
import os
import re

import jax

from _pycoll_startup.jax import report
from _pycoll_startup.state import at_exit, started, unbind

from ..comm.world import init
from ..runtime.environment.job import find_job
from ..runtime.environment.launcher import mpi_size
from ..runtime.environment.settings import replaces_jax
from .groups import Groups

_COLLECTIVES_OPTION = "jax_cpu_collectives_implementation"


def replace_gloo() -> str:
    """Switches JAX's CPU collectives to pycoll if it can. It must be called before JAX creates its backends.

    Returns why it cannot, or "". Collective if JAX is distributed over the launcher's ranks.
    """
    replaces_jax()  # This raises if the variable is not a valid flag.
    if not jax.distributed.is_initialized():
        return _warn_gloo_kept("the program has not called jax.distributed.initialize()")
    job = find_job()
    launched, processes = job.size if job else mpi_size(), started.get("num_processes")
    if launched and processes and launched != processes:  # The other ranks may never call init().
        return _warn_gloo_kept(f"JAX has {processes} processes, and the launcher has started {launched}")
    world = init()
    if world.size == 1 and processes != 1:
        return _warn_gloo_kept("pycoll finds no other ranks; start them with pycoll run, torchrun, mpirun or srun")
    reasons = [f"rank {rank} {why}" for rank, why in enumerate(world.allgather_object(_why_unsupported())) if why]
    if reasons:
        unbind()
    else:
        groups = Groups(world.dup())
        importlib.import_module("pycoll._jax").attach(groups.world, groups.split)
        at_exit.append(groups.leave)
        jax.config.update(_COLLECTIVES_OPTION, "mpi")
    if world.rank == 0 and reasons:
        _warn_gloo_kept(reasons[0])
    elif world.rank == 0:
        report("is on: JAX's collectives on CPUs run over pycoll")
    return reasons[0] if reasons else ""


def _why_unsupported() -> str:
    """Returns why this rank cannot run JAX's collectives over pycoll, or ""."""
    chosen = getattr(jax.config, _COLLECTIVES_OPTION, None)
    if chosen != "gloo" or _COLLECTIVES_OPTION.upper() in os.environ:
        return f"has set {_COLLECTIVES_OPTION} to {chosen}"
    if (devices := _local_device_count()) > 1:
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


def _local_device_count() -> int:
    """Returns how many CPU devices JAX is about to create."""
    if (count := getattr(jax.config, "jax_num_cpu_devices", -1)) >= 0:
        return count
    return int([1, *re.findall(r"xla_force_host_platform_device_count=['\"]?(\d+)", os.getenv("XLA_FLAGS", ""))][-1])


def _warn_gloo_kept(why: str) -> str:
    report(f"is set, but JAX keeps its own collectives: {why}")
    return why

"""Finds out how this process was started, and by which MPI implementation."""

import logging
import os
import sys
import threading
from contextlib import suppress
from types import ModuleType
from typing import Any

from ...base.logger import log
from ...errors import TransportError
from . import ancestors
from .mpi_library import MPICH, OPEN_MPI, load
from .patience import limits_of
from .settings import Settings


def mpi_launcher() -> str | None:
    """Returns the MPI that launched this process: "Open MPI", "MPICH", "another MPI", or None."""
    env = os.environ
    if "OMPI_COMM_WORLD_SIZE" in env:
        return OPEN_MPI
    if "PMI_RANK" in env:
        return MPICH  # Hydra launches MPICH and its derivatives.
    if "PMIX_RANK" in env:
        return "another MPI"  # srun --mpi=pmix
    return None


def mpi_size() -> int | None:
    """Returns the world size that an MPI launcher has set, or None."""
    names = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS")
    found = next((os.environ[name] for name in names if os.environ.get(name, "").isdigit()), None)
    return None if found is None else int(found)


def mpi_rank() -> int | None:
    """Returns the rank that an MPI launcher has set, or None. This process may have inherited it from an ancestor."""
    return next((int(os.environ[name]) for name in ancestors.MPI_RANKS if os.environ.get(name, "").isdecimal()), None)


def group_is_innermost() -> bool:
    """Whether the program itself spawned the ranks of torch's default group, for example with multiprocessing.

    They are then child processes of the tasks that a launcher started, if there is one.
    """
    from .job import BY_RANK, find_job  # Without MPI, torch's backend needs no parser of launchers and hosts.

    if (group := default_group()) is None:
        return False
    job = find_job()
    sizes = [job.size] if job and (job.launcher == BY_RANK or not mpi_launcher()) else []
    sizes += [mpi_size() or group.size()] if mpi_launcher() else []
    if group.size() > max([mpi4py_size(), *sizes]):
        return True
    if group.size() == 1 and job and job.launcher == BY_RANK:
        return False  # Each rank has a private group, as some frameworks need one.
    # torchrun is a Python program too, but its variables say who its ranks are.
    return ancestors.is_child_of_multiprocessing() if by_torchrun() else ancestors.is_child_of_script()


def inner_launcher() -> str:
    """Returns the name of the launcher nested inside an MPI launcher's tasks that started this job's ranks.

    Returns "" if the tasks themselves are the ranks, or if there is no MPI launcher.
    """
    from .job import BY_RANK, find_job

    if not mpi_launcher():
        return ""
    if group_is_innermost():
        return "the program"
    job = find_job()
    if job and job.launcher == BY_RANK:  # mpirun starts its daemons by srun, whose variables therefore never count.
        if mark := _torchrun_variable():
            return "" if ancestors.is_set_outside_mpi(mark) else "torchrun"
        if ancestors.is_child_of_script():
            return "the program"
        if job.size > 1 and job.size != mpi_size():
            return f"the launcher that set {BY_RANK}"
    return "the program" if mpi_size() == 1 and ancestors.is_child_of_multiprocessing() else ""


def starting_mpi() -> str | None:
    """Returns mpi_launcher() if the ranks are to rendezvous through that MPI, and else None.

    It is None for the ranks of a nested launcher, such as torchrun under mpirun, and for those of srun if pycoll cannot
    load its MPI.
    """
    if not (by_mpi := mpi_launcher()) or inner_launcher():
        return None
    from .job import find_job

    if not (job := find_job()):
        return by_mpi
    by_mpirun = "OMPI_COMM_WORLD_SIZE" in os.environ or "MPI_LOCALNRANKS" in os.environ or mpi_size() != job.size
    by_srun = "SLURM_STEP_NUM_TASKS" in os.environ and not by_mpirun
    try:
        if by_srun:
            load_mpi()
    except TransportError as error:
        log.debug("srun's ranks rendezvous without MPI: %s", error)
        return None
    return by_mpi


#: How often this process has made its world from torch's default group. Ranks tell each other when they make a group.
worlds_from_torch = 0


def default_group() -> Any | None:
    """Returns torch.distributed's default group, if there is one."""
    dist = sys.modules.get("torch.distributed")
    return dist.group.WORLD if dist is not None and dist.is_available() and dist.is_initialized() else None


def timeout_of(group: Any) -> float | None:
    """Returns a process group's timeout in seconds, or None if its backend does not tell."""
    for device in getattr(group, "_device_types", ()):
        with suppress(AttributeError, RuntimeError):
            return float(group._get_backend(device).options._timeout.total_seconds())
    return None


def torch_group() -> ModuleType | None:
    """Returns torch.distributed if its default group exists and has several ranks, and else None."""
    dist = sys.modules.get("torch.distributed")
    return dist if dist and default_group() is not None and dist.get_world_size() > 1 else None


def has_store() -> bool:
    """Whether torchrun's agent hosts a TCPStore at MASTER_ADDR:MASTER_PORT for its ranks' rendezvous."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True" and "MASTER_PORT" in os.environ


def by_torchrun() -> bool:
    """Whether torchrun has started this process or an ancestor."""
    return bool(_torchrun_variable())


def _torchrun_variable() -> str:
    """Returns the name of an environment variable that shows that torchrun started this process, or "".

    `pycoll run` sets torchrun's variables too, except TORCHELASTIC_USE_AGENT_STORE.
    """
    mark = "TORCHELASTIC_USE_AGENT_STORE" if "PYCOLL_RUN_DIR" in os.environ else "TORCHELASTIC_RUN_ID"
    return mark if mark in os.environ else ""


def is_launched() -> bool:
    """Whether some launcher has started this process, with others or alone."""
    from .job import find_job

    return bool(mpi_launcher()) or find_job() is not None


#: Variables in which launchers say how many ranks they have started, also those whose ranks init() cannot join.
_WORLD_SIZE_VARIABLES = (
    *("WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "MV2_COMM_WORLD_SIZE", "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS"),
    *("FLUX_JOB_SIZE", "JSM_NAMESPACE_SIZE"),
)


def later_rank(names: tuple[str, ...] = ("RANK", "PMIX_RANK", "PMI_RANK")) -> str | None:
    """Returns the name of the first of these environment variables that holds a rank above 0, or None."""
    return next((name for name in names if os.environ.get(name, "").lstrip("0").isdigit()), None)


def refuse_to_be_alone() -> None:
    """Raises TransportError if this process is about to run alone although the environment indicates other ranks.

    WORLD_SIZE=1 turns the check off.
    """
    if os.environ.get("WORLD_SIZE") == "1":
        return
    found = next((name for name in _WORLD_SIZE_VARIABLES if os.environ.get(name, "1") not in ("", "0", "1")), None)
    found = found or later_rank()
    if found is None:
        return
    torchrun = ("RANK", "MASTER_ADDR", "MASTER_PORT")
    lacking = [name for name in torchrun if name not in os.environ] if found == "WORLD_SIZE" else []
    why = f"there is no {' and no '.join(lacking)}" if lacking else "no rendezvous address is set"
    raise TransportError(
        f"init: {found} is {os.environ[found]}, but {why}, so each rank would run alone; start them with pycoll run, "
        "torchrun, mpirun or srun --mpi=pmix, or set WORLD_SIZE=1 if this process is meant to be alone"
    )


def refuse_mpi_alone() -> None:
    """Raises TransportError if MPI has made a world of one rank although the launcher started more.

    MPI does that when it cannot reach its launcher.
    """
    if (mpi_size() or 1) > 1 or later_rank(("PMIX_RANK", "PMI_RANK")):
        refuse_to_be_alone()


def mpi4py_initialized() -> bool:
    """Whether this program has imported mpi4py.MPI, which by default initializes MPI."""
    return "mpi4py.MPI" in sys.modules


def mpi4py_size() -> int:
    """Returns the size of mpi4py's world, whose launcher pycoll may not know, or 1 if that MPI is not running."""
    mpi = sys.modules.get("mpi4py.MPI")
    return mpi.COMM_WORLD.size if mpi and mpi.Is_initialized() and not mpi.Is_finalized() else 1


def refuse_if_mpi4py_is_alone() -> None:
    """Raises TransportError if mpi4py's world has one rank although torchrun or plain srun started several."""
    from .job import find_job

    if mpi4py_initialized() and mpi4py_size() == 1 and (job := find_job()) and job.size > 1:
        raise TransportError(
            f"from_mpi: the launcher has started {job.size} ranks, but MPI's world has only this one; start them with "
            "mpirun or srun --mpi=pmix, or use pycoll.init()"
        )


def load_mpi() -> ModuleType:
    """Returns pycoll's extension module for this process's MPI. Raises TransportError if none fits."""
    return load(mpi_launcher())[0]


_LEAST_FINALIZE_SECONDS = 30.0

_link: Any | None = None  # the link of all ranks
_links: list[Any] = []  # all links that this process has made, in order
_is_mpi_initialized = False  # MPI is running, as far as pycoll has seen.
_has_incomplete_link = False  # Some rank did not come when a link was made.
_has_lost_ranks = False  # Ranks were lost, and the others went on.
_finalize_seconds = _LEAST_FINALIZE_SECONDS


def is_mpi_running() -> bool:
    """Whether pycoll or mpi4py has initialized MPI in this process."""
    return _is_mpi_initialized or mpi4py_size() > 1


def is_single_threaded(mpi: Any) -> bool:
    """True if the program has initialized MPI below MPI_THREAD_MULTIPLE, so that pycoll's threads must not call it."""
    state = mpi.state()
    return bool(state.is_initialized and not state.has_threads)


def initialize(mpi: Any) -> None:
    """Initializes MPI unless that has been done. Raises TransportError if this thread may not call it."""
    global _is_mpi_initialized
    mpi.initialize()
    _is_mpi_initialized = True
    state = mpi.state()
    if state.is_finalized:
        raise TransportError("init: the program has finalized MPI, wanted it running; start pycoll before MPI_Finalize")
    if not state.may_call:
        raise TransportError(
            f"init: thread {threading.current_thread().name} may not call MPI, which runs below MPI_THREAD_SERIALIZED; "
            "start pycoll on the thread that initialized MPI"
        )


def _new_link(mpi: Any, handle: int, settings: Settings) -> Any:
    global _finalize_seconds, _has_incomplete_link
    _finalize_seconds = max(_finalize_seconds, settings.timeout)  # A profiler writes its report in MPI_Finalize.
    _has_incomplete_link = True
    _links.append(mpi.Link(handle, settings.timeout, limits_of(settings, "mpi")))
    _has_incomplete_link = False
    return _links[-1]


def world_link(mpi: Any, settings: Settings) -> Any:
    """Returns the _mpi.Link of MPI's world, initializing MPI if needed. The first call is collective."""
    global _link
    initialize(mpi)
    if _link is None:
        _link = _new_link(mpi, mpi.world(), settings)
    return _link


def has_world_link() -> bool:
    """Whether world_link() has already created the link of MPI's world. The answer is the same on all ranks."""
    return _link is not None


def link_of(mpi: Any, handle: int, settings: Settings) -> Any:
    """Returns an _mpi.Link that covers the ranks of an MPI communicator. Collective over these ranks.

    Links live as long as the process, so an existing one is reused if possible. All ranks of a link have created it
    together, and so choose the same one.
    """
    known = [_link, *_links] if _link else _links
    return next((link for link in known if link.covers(handle)), None) or _new_link(mpi, handle, settings)


def tolerates_failures() -> bool:
    """Whether mpirun leaves the other ranks alive when one fails. `pycoll run` tells it to, unless `--ulfm off`."""
    ulfm = os.environ.get("OMPI_MCA_mpi_ft_enable")  # noqa: SIM112
    by_pycoll_run = "PYCOLL_RUN_DIR" in os.environ and ancestors.TASK not in os.environ
    return ulfm == "1" or (by_pycoll_run and ulfm != "0")


def warn_of_fatal_losses() -> None:
    """Warns if the launcher aborts all ranks when one is lost, so that survivors cannot continue."""
    if "PYCOLL_RUN_DIR" in os.environ and tolerates_failures():
        return
    by_mpi = mpi_launcher()
    if by_torchrun():
        starter = "torchrun"
    elif by_mpi and not (_link.survives_deaths if _link else tolerates_failures()):
        starter = f"{by_mpi}'s mpirun"
    else:
        return
    log.warning(
        "init: on_failure is continue, but %s aborts all ranks when one is lost: use `pycoll run --elastic 1`%s",
        starter,
        ", or mpirun --with-ft ulfm with the settings in docs/reference/launching.md" if by_mpi == OPEN_MPI else "",
    )


def note_loss() -> None:
    """Records that ranks have been lost while the others continue, so that MPI cannot finalize cleanly."""
    global _has_lost_ranks
    _has_lost_ranks = True


def finalize(healthy: bool, failed: bool) -> None:
    """Schedules MPI_Finalize for after Python's exit, once all ranks have exited, if pycoll initialized MPI.

    healthy: this rank's program has ended normally, so it can wait for the other ranks.
    failed: a failure has been reported already, so no warning is printed about finalizing.
    """
    if _is_mpi_initialized:
        warns = not (failed or _has_lost_ranks) and log.isEnabledFor(logging.WARNING)
        # MPICH's mpirun kills all ranks when one exits without finalizing, and returns its code, even if that is 0.
        must_finalize = "MPI_LOCALNRANKS" in os.environ and not (tolerates_failures() or _has_lost_ranks)
        load_mpi().end_at_exit(healthy and not _has_incomplete_link, _finalize_seconds, warns, must_finalize)


def finalize_in_fork(healthy: bool, failed: bool) -> None:
    """Finalizes MPI at once, since a forked child runs no exit handlers. The arguments are those of finalize()."""
    finalize(healthy, failed)
    if _is_mpi_initialized:
        load_mpi().end()

"""Falls back to the TCP rendezvous for ranks that an MPI launcher has started, but that cannot use its MPI.

It also warns when a job leaves a fast network unused, for this or any other reason.
"""

import os
import zlib
from contextlib import suppress
from pathlib import Path

from ...base.logger import log
from ...errors import TransportError
from . import launcher, mpi_task
from .job import BY_RANK, BY_SLURM, PORT, Job, find_job, number_in
from .mpi_library import MPICH, OPEN_MPI, built_for
from .mpi_network import describe_mpi, fast_adapters, lacks_rdma, open_adapters
from .settings import Settings, named_mpi_library

_PORTS = range(20000, 29000)  # They lie below torchrun's, and below those that the system assigns.

_has_warned = False  # A slow network has been warned of.


def why_no_mpi(settings: Settings) -> str:
    """Returns "reason; remedy" if MPI cannot be used, and else "".

    Raises TransportError instead if the user has asked for MPI, by the transport "mpi" or by PYCOLL_LIBMPI.
    """
    if settings.transport != "mpi" and mpi_task.is_used_up():
        return "a forked process has initialized MPI in this one's place; set PYCOLL_TRANSPORT=tcp in that process"
    if mpi_task.lacks_pmi():
        why = "MPICH cannot run in a child process; call init() in the process that the launcher has started"
        if settings.transport == "mpi":
            raise TransportError(f"init: {why}")
        return why
    try:
        launcher.load_mpi()
    except TransportError as error:
        if settings.transport == "mpi" or (named_mpi_library() and launcher.starting_mpi() in built_for()):
            raise
        return str(error).removeprefix("init: ")
    return ""


def fallback_job(why: str) -> Job:
    """Returns the job for a rendezvous without MPI, from the launcher's variables.

    why: the result of why_no_mpi(). Raises TransportError if the ranks cannot meet.
    """
    env, by_mpi, rank, size = os.environ, launcher.starting_mpi(), _rank(), launcher.mpi_size()
    if (job := find_job()) and (not by_mpi or (job.launcher == BY_RANK and size in (None, job.size))):
        return job
    if not by_mpi:
        if launcher.mpi4py_size() > 1:
            raise TransportError(f"init: {why}")
        launcher.refuse_to_be_alone()
    if not by_mpi or size == 1:
        return Job(0, 1, "localhost", PORT, "mpirun")
    reason, _, remedy = why.rpartition("; ")
    if rank is None or size is None:
        raise TransportError(
            f"init: the launcher gives no rank or no world size, and {reason}; set RANK, WORLD_SIZE, MASTER_ADDR and "
            f"MASTER_PORT, or {remedy}"
        )
    host, port = env.get("MASTER_ADDR"), PORT
    name = "" if by_mpi == MPICH else env.get("PMIX_NAMESPACE", "")
    option = {OPEN_MPI: " (mpirun -x MASTER_ADDR=HOST)", MPICH: " (mpirun -genv MASTER_ADDR HOST)"}.get(by_mpi, "")
    if env.get("OMPI_COMM_WORLD_LOCAL_SIZE" if by_mpi == OPEN_MPI else "MPI_LOCALNRANKS") == str(size):
        # Two jobs that draw the same port take turns at it, since their names differ.
        name = name or f"mpirun {_launcher_pid()}"
        host, port = host or "localhost", _PORTS[zlib.crc32(os.fsencode(name)) % len(_PORTS)]
        if rank == 0:
            log.info("init: the ranks meet without MPI: %s", why)
    elif not host:
        raise TransportError(
            f"init: ranks on several hosts cannot find each other, because {reason}; set MASTER_ADDR to rank 0's host "
            f"on all ranks{option}, or {remedy}"
        )
    elif rank == 0:  # The user may count on a network that only MPI supports.
        _warn_once(f"using TCP between hosts, because {reason}; to use MPI, {remedy}")
    return Job(rank, size, host, number_in(env, "MASTER_PORT", port), "mpirun", name)


def warn_of_slow_network(settings: Settings, transport: str) -> None:
    """Warns if the transport between hosts, "mpi" or "tcp", leaves a faster network unused. Rank 0 calls this.

    Stays silent on a machine without a fast adapter, unless mpirun or srun's PMI shows that the user counts on MPI.
    """
    if _has_warned or settings.transport == "tcp":
        return
    adapters = ", ".join(fast_adapters())
    if transport == "tcp":
        is_chosen = settings.key.guard or settings.avoids_mpi or _has_explicit_address(settings)
        by_mpi = launcher.starting_mpi() or (launcher.mpi_launcher() and _is_started_by_srun())
        if (adapters or (by_mpi and not is_chosen)) and (why := _why_tcp(settings)):
            _warn_once(f"using TCP between hosts{f' and not {adapters}' if adapters else ''}, because {why}")
    elif adapters and not open_adapters() and lacks_rdma(used := describe_mpi()):
        has_ulfm = used.startswith(OPEN_MPI) and os.environ.get("OMPI_MCA_mpi_ft_enable") in ("1", "true")  # noqa: SIM112
        remedy = "ULFM excludes UCX, OFI and PSM2, so pass --ulfm off" if has_ulfm else "check MPI's settings"
        _warn_once(f"MPI ({used}) does not use {adapters}; {remedy}")


def _is_started_by_srun() -> bool:
    return (job := find_job()) is not None and job.launcher == BY_SLURM


def _has_explicit_address(settings: Settings) -> bool:
    return settings.job is not None and settings.job.launcher == "the arguments"


def _why_tcp(settings: Settings) -> str:
    """Returns why the job uses TCP instead of MPI, as "reason; remedy".

    It returns "" if MPI has started the ranks and can be loaded, since make_group() then warns with the reason.
    """
    env = os.environ
    if settings.key.guard:
        return "the job is secure and MPI does not encrypt; PYCOLL_TRANSPORT=tcp accepts that"
    if settings.avoids_mpi:
        reason, remedy = "MPI does not encrypt", "pass --launcher mpi --ulfm off"
    elif _has_explicit_address(settings):
        reason, remedy = "init() was given an address", "start the ranks with mpirun and leave the address out"
    elif launcher.by_torchrun():
        reason, remedy = "torchrun started the ranks", "start them with mpirun or srun --mpi=pmix"
    elif launcher.mpi_launcher():
        reason, _, remedy = why_no_mpi(settings).rpartition("; ")
        if _is_started_by_srun() and launcher.mpi_launcher() == MPICH and OPEN_MPI in built_for():
            remedy = f"pass --mpi=pmix for Open MPI, or for MPICH {remedy}"
    elif "PYCOLL_RUN_DIR" in env:
        reason, remedy = "pycoll run started the ranks by ssh", "pass --launcher mpi --ulfm off, and no --elastic"
    elif "SLURM_STEP_NUM_TASKS" in env:
        reason, remedy = "srun started the ranks without PMI", "pass --mpi=pmix"
    else:
        reason, remedy = "no MPI launcher started the ranks", "start them with mpirun or srun --mpi=pmix"
    return reason and f"{reason}; to use MPI, {remedy}"


def _warn_once(message: str) -> None:
    global _has_warned
    if not _has_warned:
        _has_warned = True
        log.warning("init: %s", message)


def _rank() -> int | None:
    names = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK")
    return next((number_in(os.environ, name) for name in names if name in os.environ), None)


def _launcher_pid() -> int:
    """Returns the pid of the nearest ancestor that is neither a rank nor a rank's wrapper.

    It identifies the job on this host, since MPICH gives jobs no name.
    """
    pid = os.getppid()
    with suppress(OSError):
        while b"MPI_LOCALRANKID=" in Path(f"/proc/{pid}/environ").read_bytes():
            pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return pid

"""Starts ranks, with a hard time limit and no process left behind.

run_group() calls a function in children of the test process, which make a group over shared memory or TCP in
milliseconds, and checks how they end. It is the way for all that is not about launchers or MPI. run_forked() leaves
that check to its caller. run_ranks() starts a script by a launcher, as users do, and check_command() runs any other
program. starts.py has tests whose cases share one start.
"""

import contextlib
import functools
import gc
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from process_tree import ProcessTree

import pycoll
import pycoll.runtime.environment.patience
from pycoll.comm import world
from pycoll.runtime.bootstrap.group import make_group
from pycoll.runtime.bootstrap.rendezvous import Rendezvous
from pycoll.runtime.environment.job_key import is_secure, job_key
from pycoll.runtime.environment.settings import Settings
from pycoll.runtime.environment.sites import listed_sites

from .waiting import is_stopped

LAUNCHERS = ("shm", "mpi", "torchrun", "python")
OVER = os.environ.get("PYCOLL_TEST_OVER")  # a transport that all ranks are to use, whatever a test says
SITES = listed_sites(os.environ.get("PYCOLL_SITES", ""))  # of forked ranks
IMPORTS_TORCH = {"PYCOLL_TEST_IMPORTS_TORCH": "1"}  # Such ranks are forked by site/fork_server.py.
GRACE = 5.0  # seconds between asking a launcher to end its ranks and killing what is left
LAST_STEPS = 20.0  # that processes get whose launcher has returned: they may be on their way out


@dataclass
class Run:
    """What one run left behind."""

    command: list[str]
    returncode: int
    stdout: str
    stderr: str
    seconds: float
    timed_out: bool
    leftovers: list[str] = field(default_factory=list)  # command lines of processes that outlived their launcher

    @property
    def ok(self) -> bool:
        return self.returncode == 0 and not self.timed_out

    def __str__(self) -> str:
        how = "timed out" if self.timed_out else f"returned {self.returncode}"
        return f"{' '.join(self.command)}: {how} after {self.seconds:.1f} s\n{self.stdout}\n{self.stderr}"


class Deadline:
    """It starts anew whenever the text `progress`, if that is given, has come once more in the file."""

    clock = staticmethod(time.monotonic)

    def __init__(self, seconds: float, progress: str, output: Path) -> None:
        self._seconds, self._progress, self._output = seconds, progress.encode(), output
        self._count, self._since = 0, self.clock()

    def has_passed(self) -> bool:
        count = self._output.read_bytes().count(self._progress) if self._progress and self._output.exists() else 0
        if count > self._count:
            self._count, self._since = count, self.clock()
        return self.clock() - self._since > self._seconds


def run_ranks(
    script: str | Path,
    n: int,
    launcher: str = "shm",
    args: Sequence[str] = (),
    timeout: float = 60,
    *,
    env: Mapping[str, str] | None = None,
    survive: bool = False,
    progress: str = "",
) -> Run:
    """Run `script` on `n` ranks and wait.

    Args:
        script: a Python file, run by this interpreter.
        n: number of ranks, also beyond the number of cores.
        launcher: "shm" (mpirun, shared memory transport), "mpi" (mpirun, MPI transport), "torchrun", or "python"
            (the script starts its ranks itself).
        args: the script's arguments.
        timeout: seconds; after it exactly this run's processes are ended, by SIGTERM and then SIGKILL.
        env: set on top of this process's environment.
        survive: the launcher leaves the other ranks alive when one dies.
        progress: a text in the output that starts the timeout anew.
    """
    command = command_for(launcher, n, survive=survive) + [str(script), *args]
    environment = {"OMP_NUM_THREADS": "1", "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.getenv('PATH', '')}"}
    if launcher in ("shm", "mpi"):
        environment["PYCOLL_TRANSPORT"] = launcher
        for prefix in ("OMPI", "PRTE"):
            environment[f"{prefix}_ALLOW_RUN_AS_ROOT"] = environment[f"{prefix}_ALLOW_RUN_AS_ROOT_CONFIRM"] = "1"
    environment.update(env or {})
    if OVER:
        environment["PYCOLL_TRANSPORT"] = OVER

    # Files, not pipes: a process that outlives the launcher would keep a pipe open and this function waiting.
    with tempfile.NamedTemporaryFile() as out, tempfile.TemporaryFile() as err:
        begin, deadline = time.monotonic(), Deadline(timeout, progress, Path(out.name))
        with _Job(command, environment, stdout=out, stderr=err, start_new_session=True) as job:
            while (timed_out := job.status_within(min(timeout, 0.5)) is None) and not deadline.has_passed():
                pass
            if timed_out:
                job.terminate()  # Launchers pass it on to their ranks, which have process groups of their own.
                job.status_within(GRACE)
            late = time.monotonic() + (0 if timed_out else LAST_STEPS)
            while job.running() and time.monotonic() < late:
                time.sleep(0.02)
            leftovers = [] if timed_out else list(filter(None, map(_command_of, job.running())))
        return Run(command, job.wait(), _text(out), _text(err), time.monotonic() - begin, timed_out, leftovers)


class _Job(ProcessTree):
    MARK = "PYCOLL_TEST_RUN"  # site/fork_server.py gives it to the programs that it forks.


def run_command(command: Sequence[object], timeout: float = 60, **options: Any) -> subprocess.CompletedProcess[str]:
    """Captures its output as text. The options are those of subprocess.run()."""
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=timeout, **options)


def check_command(command: Sequence[object], timeout: float = 60, **options: Any) -> subprocess.CompletedProcess[str]:
    """run_command() of a program that must exit with 0."""
    done = run_command(command, timeout, **options)
    assert done.returncode == 0, f"{command} exited with {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done


def command_for(launcher: str, n: int, *, survive: bool = False) -> list[str]:
    """The command line up to the script, without the environment that run_ranks() adds."""
    if launcher not in LAUNCHERS:
        raise ValueError(f"launcher must be one of {LAUNCHERS}, got {launcher!r}")
    if launcher == "python":
        return [sys.executable]
    if launcher == "torchrun":
        return [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={n}"]
    kind = mpi_kind()
    if kind is None:
        raise RuntimeError("no mpirun beside this Python nor on PATH")
    if survive:
        # mpirun alone ends the others as soon as a rank ends badly, or does not tell how it ended.
        return [sys.executable, "-m", "pycoll.cli", "run", "--launcher", "mpi", "-n", str(n)]
    command = [str(mpirun()), "-n", str(n)]
    if kind == "openmpi":
        # --bind-to none: by default two ranks are bound to a core each, and their progress threads with them.
        command += ["--map-by", ":OVERSUBSCRIBE", "--bind-to", "none"]
    return [*command, sys.executable]


def available(launcher: str) -> bool:
    """True if this Python can start ranks in that way."""
    if launcher == "torchrun":
        import importlib.util

        return importlib.util.find_spec("torch") is not None
    return mpi_kind() is not None


def mpirun() -> Path | None:
    """The mpirun that belongs to this Python, else the one on PATH."""
    own = Path(sys.prefix) / "bin" / "mpirun"
    if own.exists():
        return own
    found = shutil.which("mpirun")
    return Path(found) if found else None


@functools.cache
def mpi_kind() -> str | None:
    """Whose mpirun it is: "openmpi", "mpich" (any launcher of that family), or None."""
    path = mpirun()
    if path is None:
        return None
    version = subprocess.run([path, "--version"], capture_output=True, text=True, timeout=30)
    return "openmpi" if "Open MPI" in version.stdout + version.stderr else "mpich"


def _command_of(pid: int) -> str:
    with contextlib.suppress(OSError):  # It has exited.
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
    return ""


def _text(file: tempfile._TemporaryFileWrapper) -> str:  # type: ignore[type-arg]
    file.seek(0)
    return file.read().decode(errors="replace")


class FileRendezvous(Rendezvous):
    """Rendezvous through small files in a directory that all ranks see."""

    def __init__(self, folder: Path, rank: int, size: int, timeout: float) -> None:
        self.rank, self.size = rank, size
        self._folder, self._timeout, self._round = folder, timeout, 0

    def allgather(self, mine: bytes) -> list[bytes]:
        self._round += 1
        draft = self._folder / f"draft.{self.rank}"
        draft.write_bytes(mine)
        draft.rename(self._folder / f"{self._round}.{self.rank}")
        files = [self._folder / f"{self._round}.{rank}" for rank in range(self.size)]
        deadline = time.monotonic() + self._timeout
        pause = 0.002 * max(1, self.size // 8) ** 2  # Many ranks that poll often keep the last ones from coming.
        for file in files:
            while not file.exists():
                if time.monotonic() > deadline:
                    raise TimeoutError(f"rank {self.rank}: not all ranks came to round {self._round}")
                time.sleep(pause)
        return [file.read_bytes() for file in files]


class Outcome:
    """How a rank ended: `code` as os.waitstatus_to_exitcode gives it, and what it printed."""

    def __init__(self, code: int, output: str) -> None:
        self.code, self.output = code, output


def patience(transport: str) -> float:
    """Seconds of silence that forked ranks allow. Over TCP a busy machine makes healthy ranks silent, too."""
    return 30.0 if transport == "tcp" else 0.25


def run_forked(
    size: int,
    body: Callable[[pycoll.Communicator], None],
    timeout: float = 60,
    op_timeout: float = 20,
    transport: str = "auto",
    heartbeat: float | None = None,
    bear_silence: bool = True,
    progress: str = "",
) -> list[Outcome]:
    """Runs body(comm) in `size` children, where pycoll.init() gives comm; returns how each ended.

    Children that outlast `timeout` seconds are killed and reported with code -9. A stopped child is continued once all
    others have ended. `heartbeat`: seconds for which a stopped rank is waited for. Over TCP, one that is silent
    but runs keeps patience(), unless `bear_silence` is False, which needs an idle machine. `progress` is as in
    run_ranks(), for the output of rank 0.
    """
    with tempfile.TemporaryDirectory(prefix="pycoll-test-") as name:
        folder = Path(name)
        transport = OVER or transport
        settings = Settings(op_timeout, transport=transport, heartbeat=heartbeat or patience(transport), sites=SITES)
        bears = bear_silence and transport == "tcp" and heartbeat is not None
        pids = [_fork(folder, rank, size, body, settings, bears) for rank in range(size)]
        codes: dict[int, int] = {}
        deadline = Deadline(timeout, progress, folder / "output.0")
        while len(codes) < size:
            for rank, pid in enumerate(pids):
                if rank in codes:
                    continue
                ended, status = os.waitpid(pid, os.WNOHANG | os.WUNTRACED)
                if not ended:
                    continue
                if not os.WIFSTOPPED(status):
                    codes[rank] = os.waitstatus_to_exitcode(status)
            left = [rank for rank in range(size) if rank not in codes]
            if left and all(is_stopped(pids[rank]) for rank in left):
                for rank in left:
                    os.kill(pids[rank], signal.SIGCONT)
            if deadline.has_passed():
                for rank in left:
                    os.kill(pids[rank], signal.SIGKILL)
            time.sleep(0.01 if left else 0)
        return [Outcome(codes[rank], (folder / f"output.{rank}").read_text()) for rank in range(size)]


def run_group(
    size: int, body: Any, *limits: Any, killed: Collection[int] = (), backend: str = "", **options: Any
) -> list[str]:
    """run_forked() and check_ranks(). backend: of torch's default process group, which exists during body(comm)."""
    with tempfile.TemporaryDirectory(prefix="pycoll-test-") as folder:
        rank = functools.partial(_in_process_group, backend, folder, body) if backend else body
        return check_ranks(run_forked(size, rank, *limits, **options), killed)


def check_ranks(outcomes: list[Outcome], killed: Collection[int] = ()) -> list[str]:
    """What the other ranks printed. They must have exited with 0, and those of `killed` have died of SIGKILL."""
    text = "\n".join(f"rank {rank}: {each.code}\n{each.output}" for rank, each in enumerate(outcomes))
    assert all(each.code == (-signal.SIGKILL if rank in killed else 0) for rank, each in enumerate(outcomes)), text
    return [each.output for rank, each in enumerate(outcomes) if rank not in killed]


def _in_process_group(backend: str, folder: str, body: Any, comm: pycoll.Communicator) -> None:
    import torch.distributed

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    if backend == "gloo":  # Gloo fails to connect if a rank has already returned from new_group(), and exited.
        os.environ["TORCH_DIST_INIT_BARRIER"] = "1"
    torch.set_num_threads(1)
    torch.distributed.init_process_group(backend, f"file://{folder}/store", rank=comm.rank, world_size=comm.size)
    comm.barrier()  # A rank with a short body would otherwise exit while others still start.
    body(comm)
    torch.distributed.destroy_process_group()


def _bear_silence() -> None:
    """The heartbeat timeout then holds only for stopped ranks, which ranks of one machine tell from slow ones."""
    given = pycoll.runtime.environment.patience._user_timeout
    pycoll.runtime.environment.patience._user_timeout = lambda *how: given(*how) and max(given(*how), patience("tcp"))


def _fork(
    folder: Path, rank: int, size: int, body: Callable[[pycoll.Communicator], None], settings: Settings, bears: bool
) -> int:
    pid = os.fork()
    if pid:
        return pid
    gc.freeze()  # A collection would write to every object of the test process, and so copy all its pages.
    code = 1
    try:
        output = os.open(folder / f"output.{rank}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        os.dup2(output, 1)
        os.dup2(output, 2)
        sys.stdout = os.fdopen(1, "w", buffering=1)
        sys.stderr = os.fdopen(2, "w", buffering=1)
        settings = replace(settings, key=job_key()) if is_secure() else settings
        if bears:
            _bear_silence()
        comm = pycoll.Communicator(make_group(FileRendezvous(folder, rank, size, max(30, 2 * size)), settings))
        world._world = comm
        with comm:
            body(comm)
        code = 0
    except SystemExit as leaving:
        code = int(leaving.code or 0)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)

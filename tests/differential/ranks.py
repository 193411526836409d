"""Long-lived rank processes of one backend. They are forked, so that replacing them after a hang is cheap."""

import ctypes
import faulthandler
import gc
import multiprocessing
import os
import re
import signal
import sys
import tempfile
import time
from multiprocessing.connection import wait
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist

import _pycoll_startup.torch

from .program import Program, groups
from .runtime import LONG, Raised, Run

_PR_SET_PDEATHSIG = 1
_START_SECONDS = 120
_GRACE_SECONDS = 0.1  # After one rank has raised, the others may never return. No verdict depends on this time.


class Broken(NamedTuple):
    how: str
    output: str


Result = list[dict] | Raised | Broken


def end_with_parent() -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def prepare_rank(backend: str, transport: str, folder: Path) -> None:
    """Sets up a process that was just forked. Its errors go to the file `output` in the folder."""
    end_with_parent()
    gc.freeze()
    os.dup2(os.open(folder / "output", os.O_WRONLY | os.O_APPEND), 2)
    sys.stderr = sys.__stderr__  # pytest may have replaced it.
    faulthandler.enable(2)
    faulthandler.register(signal.SIGUSR1, 2)
    os.environ.update(GLOO_SOCKET_IFNAME="lo", PYCOLL_INTERFACE="lo", PYCOLL_TRANSPORT=transport)
    os.environ["XDG_CACHE_HOME"] = str(folder)  # Flight records are not to push the user's own out.
    if backend == "gloo":
        # Gloo's event loop spins on a lock if it preempts the thread that holds it. Batch threads do not preempt.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    torch.set_num_threads(1)
    torch.set_warn_always(True)  # Otherwise a warning would depend on the programs that ran before.
    if backend == "switch":
        os.environ["PYCOLL_REPLACE_GLOO"] = "1"
        _pycoll_startup.torch.register()  # `import torch` does this, but it ran before the variable was set.


class Job:
    def __init__(self, backend: str, size: int, transport: str) -> None:
        self.backend, self.size, self.transport = backend, size, transport
        self.processes: list = []
        self.pipes: list = []

    def submit(self, program: Program) -> None:
        if not all(process.is_alive() for process in self.processes):
            self.close()
        if not self.processes:
            self._start()
        os.truncate(self.output, 0)
        for pipe, source in zip(self.pipes, program.sources, strict=True):
            pipe.send(source)

    def result(self, program: Program, seconds: float) -> Result:
        replies = self._replies(seconds)
        if isinstance(replies, Broken):
            self.close()
            return replies
        errors = {rank: reply for rank, reply in replies.items() if isinstance(reply, Raised)}
        if not errors:
            return [replies[rank] for rank in range(self.size)]
        # Nothing is left over for the next program if all ranks refused alike, or if only the last copy was refused.
        same = set(errors) == set(program.steps[0].parts) and len(set(errors.values())) == 1
        copy = all(re.search("(?i)in-?place", error.message) for error in errors.values())
        # Gloo makes several calls of a batch or a reduce_scatter, and each rank may have stopped at another one.
        several = len(program.steps) > 1 or program.steps[0].name in ("batch", "reduce_scatter")
        if len(replies) < self.size or several or not (same or copy):
            self.close()
        return next(iter(errors.values()))

    def close(self) -> None:
        for process in self.processes:
            process.kill()
        for process, pipe in zip(self.processes, self.pipes, strict=True):
            process.join()
            pipe.close()
        if self.processes:
            self.folder.cleanup()
        self.processes, self.pipes = [], []

    def _replies(self, seconds: float) -> dict | Broken:
        replies, raised = {}, False
        while pending := {pipe: rank for rank, pipe in enumerate(self.pipes) if rank not in replies}:
            ready = wait(list(pending), _GRACE_SECONDS if raised else seconds)
            if not ready:
                return replies if raised else self._hang(list(pending.values()))
            for pipe in ready:
                try:
                    replies[pending[pipe]] = reply = pipe.recv()
                except EOFError, OSError:
                    return Broken(f"crashes on rank {pending[pipe]}", self.output.read_text(errors="replace"))
                raised |= isinstance(reply, Raised)
        return replies

    def _hang(self, ranks: list[int]) -> Broken:
        for rank in ranks:
            os.kill(self.processes[rank].pid, signal.SIGUSR1)
            time.sleep(0.1)  # The ranks print their stacks to one file, and these should not mix.
        return Broken(f"hangs on ranks {ranks}", self.output.read_text(errors="replace"))

    def _start(self) -> None:
        self.folder = tempfile.TemporaryDirectory(prefix="pycoll-differential-")
        self.output = Path(self.folder.name, "output")
        self.output.touch()
        context = multiprocessing.get_context("fork")
        for rank in range(self.size):
            ours, theirs = context.Pipe()
            process = context.Process(target=self._serve, args=(rank, theirs), daemon=True)
            process.start()
            theirs.close()
            self.processes.append(process)
            self.pipes.append(ours)
        if isinstance(broken := self._replies(_START_SECONDS), Broken):
            raise RuntimeError(f"the start of {self.backend} {broken.how}:\n{broken.output}")

    def _serve(self, rank: int, pipe) -> None:
        prepare_rank(self.backend, self.transport, Path(self.folder.name))
        store = dist.FileStore(f"{self.folder.name}/store", self.size)
        backend = "pycoll" if self.backend == "pycoll" else "gloo"
        dist.init_process_group(backend, store=store, rank=rank, world_size=self.size, timeout=LONG)
        if hasattr(dist.group.WORLD, "communicator") == (self.backend == "gloo"):
            raise RuntimeError(f"wanted a group of {self.backend}, got {dist.group.WORLD}")
        named = {name: dist.new_group(ranks) for name, ranks in groups(self.size).items() if name != "world"}
        named["world"] = dist.group.WORLD
        pipe.send(None)
        while True:
            source = pipe.recv()
            run = Run(named)  # It keeps the tensors of a program that raised, for calls that are still pending.
            pipe.send(run.execute(source))

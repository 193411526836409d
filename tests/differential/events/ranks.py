"""Rank processes that run one program after another, until a program ends them."""

import ast
import ctypes
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
import weakref
from itertools import permutations
from multiprocessing import Pipe, process
from multiprocessing.connection import wait
from pathlib import Path

from ..ranks import Broken, prepare_rank
from .runtime import Planned, Rank
from .script import Program

Result = list[dict] | Broken


class Job:
    def __init__(self, backend: str, size: int, transport: str) -> None:
        self.backend, self.size, self.transport = backend, size, transport
        self.pids: dict[int, int] = {}  # It holds those that have not been reaped, by rank.
        self.pipes: list = []

    def submit(self, program: Program) -> None:
        if not self.pipes:
            self._start()
        for path in [self.folder / "output", *self._notes()]:
            os.truncate(path, 0)
        for pipe, source in zip(self.pipes, program.sources, strict=True):
            pipe.send((source, program.exit_codes is not None))

    def result(self, program: Program, seconds: float) -> Result:
        how = self._await(program.exit_codes or [None] * self.size, time.monotonic() + seconds)
        output = (self.folder / "output").read_text(errors="replace")
        notes = [dict(map(ast.literal_eval, path.read_text().splitlines())) for path in self._notes()]
        if not how and "Traceback" in output:  # A thread, an exit handler or a finalizer has raised.
            how = "prints a traceback"
        if how or program.exit_codes:
            self.close()
        return Broken(how, output) if how else notes

    def close(self) -> None:
        for pid in self.pids.values():
            os.kill(pid, signal.SIGKILL)
        for pid in self.pids.values():
            os.waitpid(pid, 0)
        for pipe in self.pipes:
            pipe.close()
        if self.pipes:
            shutil.rmtree(self.folder)
        self.pids, self.pipes = {}, []

    def _notes(self) -> list[Path]:
        return [self.folder / f"notes{rank}" for rank in range(self.size)]

    def _await(self, exit_codes: list, deadline: float) -> str:
        """Says what went wrong, if anything did."""
        pending = {pipe: rank for rank, pipe in enumerate(self.pipes)}
        while pending:
            if not (ready := wait(list(pending), max(deadline - time.monotonic(), 0))):
                for rank in pending.values():
                    os.kill(self.pids[rank], signal.SIGUSR1)
                    time.sleep(0.1)  # The ranks print their stacks to one file, and these should not mix.
                return f"hangs on ranks {list(pending.values())}"
            for pipe in ready:
                rank = pending.pop(pipe)
                try:
                    if error := pipe.recv():
                        return f"raises {error}, rank {rank}"
                except EOFError, OSError:
                    code = os.waitstatus_to_exitcode(os.waitpid(self.pids.pop(rank), 0)[1])
                    if code != exit_codes[rank]:
                        return f"ends with code {code} instead of {exit_codes[rank]}, rank {rank}"
        return ""

    def _start(self) -> None:
        """It forks by itself, because multiprocessing treats the exit handlers of its children in its own way."""
        self.folder = Path(tempfile.mkdtemp(prefix="pycoll-differential-"))
        for path in [self.folder / "output", *self._notes()]:
            path.touch()
        links = {pair: os.pipe() for pair in permutations(range(self.size), 2)}
        sys.stdout.flush()  # A rank's exit would print the buffer again.
        for rank in range(self.size):
            ours, theirs = Pipe()
            if not (pid := os.fork()):
                try:
                    self._serve(self._become(rank, links), theirs)
                except BaseException:
                    traceback.print_exc()
                finally:
                    os._exit(70)
            theirs.close()
            self.pids[rank] = pid
            self.pipes.append(ours)
        for ends in links.values():
            for end in ends:
                os.close(end)

    def _become(self, rank: int, links: dict) -> Rank:
        prepare_rank(self.backend, self.transport, self.folder)
        if self.backend == "switch":
            del os.environ["PYCOLL_INTERFACE"]  # It would override Gloo's variable.
        weakref.finalize._registry.clear()  # These belong to the parent, whose files they would delete.
        process._parent_process = None  # pycoll would take the rank for a child that runs no exit handlers.
        for (writer, _), (_, end) in links.items():
            if writer != rank:
                os.close(end)
        pipes = {peer: (links[peer, rank][0], links[rank, peer][1]) for peer in range(self.size) if peer != rank}
        own = Rank(self.backend, rank, pipes, self.folder)
        own.init("file")
        return own

    @staticmethod
    def _serve(rank: Rank, pipe) -> None:
        while True:
            source, ends = pipe.recv()
            code = 0
            try:
                rank.execute(source)
            except SystemExit as end:
                code = end.code
            except Planned:
                code = 1
            except Exception as error:
                traceback.print_exc()
                pipe.send(f"{type(error).__name__}: {' '.join(str(error).split())[:240]}")
                continue
            if ends or code:
                os.dup(pipe.fileno())  # The parent takes the end of the pipe for the end of the process.
                ctypes.pythonapi.Py_Exit(code)
            pipe.send(None)

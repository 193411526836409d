"""Starts the processes of a job on this machine: an mpirun, or the ranks themselves."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import IO

from ...control.sockets import free_port
from .. import machine
from .elastic import Elastic
from .history import LastWords
from .hosts import Part
from .mpirun import AS_ROOT, Placement
from .supervise import Job, die_with_parent, exit_code, reports


def start_mpi(line: Sequence[str], folder: Path, keys: Mapping[str, str]) -> Job:
    # The command line says what becomes of the ranks' lines, and not a `pycoll run` that has started us.
    ours = {name: value for name, value in os.environ.items() if name not in ("PYCOLL_RUN_TAG", "PYCOLL_RUN_LOGS")}
    # Its own session: a Ctrl-C comes to us alone, who pass it to the ranks.
    process = subprocess.Popen(
        line, env={**ours, **AS_ROOT, **keys}, start_new_session=True, preexec_fn=die_with_parent
    )
    return Job([process], folder, lambda: reports(folder))


def start_ranks(
    program: Sequence[str], env: Mapping[str, str], at: Placement, folder: Path, part: Part, listens: bool
) -> Job:
    """Starts this machine's ranks, as torchrun does: RANK, WORLD_SIZE, MASTER_ADDR, MASTER_PORT.

    listens: to their last words.
    """
    part = part if part.port else replace(part, port=free_port())
    cores = machine.cores()
    last_words: dict[int, LastWords] = {}

    def start(rank: int, more: Mapping[str, str]) -> subprocess.Popen:
        place = rank % at.ranks  # of the one in whose stead it is started
        own = set().union(*cores[place * at.bound : (place + 1) * at.bound])

        def prepare() -> None:
            die_with_parent()
            if own:
                os.sched_setaffinity(0, own)

        number = part.number(rank, at.ranks)
        marks = {"PYCOLL_RUN_DIR": str(folder), "PYCOLL_RUN_RANK": str(number)}
        lines = editor_of(number, env)
        process = subprocess.Popen(
            program,
            env={**os.environ, **env, **more, **marks},
            start_new_session=True,
            preexec_fn=prepare,
            stdin=None if number == 0 and part.total == at.ranks else subprocess.DEVNULL,
            stdout=lines,
            stderr=subprocess.PIPE if listens else subprocess.STDOUT if lines else None,
        )
        if process.stderr:
            last_words[number] = LastWords(process.stderr, lines or sys.stderr.buffer)
        elif lines:
            lines.close()
        return process

    processes = [start(rank, rank_environment(part, rank, at.ranks)) for rank in range(at.ranks)]

    def ended() -> dict[int, int]:
        return {part.number(i, at.ranks): exit_code(p) for i, p in enumerate(processes) if p.poll() is not None}

    again = Elastic(start=lambda rank, addresses: start(rank, {"PYCOLL_JOIN": addresses}))
    job = Job(processes, folder, ended, elastic=again, last_words=last_words)
    job.number = lambda process: part.number(process, at.ranks)
    return job


def editor_of(rank: int, env: Mapping[str, str]) -> IO[bytes] | None:
    """Where a rank's lines go to be written to its file, and be prefixed with its number, as rank.sh does it too.

    Out of reach of the signals that we forward.
    """
    if "PYCOLL_RUN_LOGS" not in env and "PYCOLL_RUN_TAG" not in env:
        return None
    prefix = f"s/^/[{rank}] /" if "PYCOLL_RUN_TAG" in env else ""
    first = subprocess.Popen(["sed", "-u", prefix], stdin=subprocess.PIPE, start_new_session=True)
    assert first.stdin
    if "PYCOLL_RUN_LOGS" in env:  # by tee, since a name inside sed's script could end its command and begin another
        copy = ["tee", "--", f"{env['PYCOLL_RUN_LOGS']}/rank{rank}.log"]
        with first.stdin as lines:
            first = subprocess.Popen(copy, stdin=subprocess.PIPE, stdout=lines, start_new_session=True)
    return first.stdin


def rank_environment(part: Part, local: int, here: int) -> dict[str, str]:
    """Of the rank with number `local` among the `here` on this machine."""
    return {
        "RANK": str(part.first + local),
        "WORLD_SIZE": str(part.total),
        "LOCAL_RANK": str(local),
        "LOCAL_WORLD_SIZE": str(here),
        "MASTER_ADDR": part.host,
        "MASTER_PORT": str(part.port),
    }

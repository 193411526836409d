"""Ranks that save one snapshot after the other until kill -9 ends them, and the next ones that load what they left."""

import contextlib
import os
import random
import re
import signal
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import torch

import pycoll
from support.launch import run_forked

ELEMENTS = 3000
PATIENCE = 60.0  # seconds for ranks to begin


@dataclass
class Kill:
    """What came of one. The snapshot that was begun last may have become complete in the last moment."""

    ranks: int
    complete: int  # the last step that a rank was told is complete
    begun: int
    loaded: int  # by the ranks that came next
    left: str  # of a snapshot that was being written: its files, or ""
    error: str = ""

    @property
    def right(self) -> bool:
        return not self.error and self.complete <= self.loaded <= max(self.begun, self.complete)


class Values(torch.nn.Module):
    """A state that can be told from that of each other step and rank, and a part that all ranks have.

    As a module without parameters, it loads on any number of ranks.
    """

    def __init__(self, comm: pycoll.Communicator) -> None:
        super().__init__()
        self._rank, self.step = comm.rank, 0

    def state_dict(self) -> dict[str, torch.Tensor]:
        values = torch.arange(ELEMENTS) * self.step
        return {"common": values, "own": values + self._rank}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        self.step = int(state["common"][1])
        rank = int(state["own"][0])
        assert torch.equal(state["common"], torch.arange(ELEMENTS) * self.step)
        assert torch.equal(state["own"], state["common"] + rank)


def kills(folder: Path, times: int, seed: int = 0, longest: float = 0.3) -> Iterator[Kill]:
    """Ends 2 or 3 ranks `times` times, each time within `longest` seconds from their first snapshot's begin; every
    other time from its end, so that they get on however busy the machine is."""
    moments, last = random.Random(seed), None
    for run in range(times + 1):
        size, notes = moments.choice((2, 3)), folder / f"run{run}"
        notes.mkdir()
        victims = list(range(size))
        moments.shuffle(victims)  # the others live a moment longer
        after = moments.uniform(0, longest), *(moments.choice((0, moments.uniform(0, 0.02))) for _ in victims[1:])
        ends = run == times
        order = notes, "complete" if run % 2 else "pid", dict(zip(victims, after, strict=True))
        killer = threading.Thread(target=_kill, args=order, daemon=True)
        if not ends:
            killer.start()
        ranks = run_forked(size, lambda comm, notes=notes, ends=ends: _save(comm, folder, notes, ends), PATIENCE)
        if not ends:
            killer.join()
        output = "".join(rank.output for rank in ranks)
        loaded = {int(step) for step in re.findall(r"^loaded (\d+)$", output, re.MULTILINE)}
        if last:
            last.loaded = min(loaded, default=-1)
            well = len(loaded) == 1 and "Traceback" not in output.split("loaded")[0]
            last.error = "" if well else output or "the next ranks did not begin"
            yield last
        complete, begun = (_most(notes, what, max(loaded, default=0)) for what in ("complete", "begun"))
        unfinished = [path for path in (folder / "snapshots").glob("*.unfinished/*")]
        last = Kill(size, complete, begun, -1, " ".join(sorted(path.name for path in unfinished)))


def _save(comm: pycoll.Communicator, folder: Path, notes: Path, ends: bool) -> None:
    values = Values(comm)
    snapshot = pycoll.Snapshot(data=values, directory=folder / "snapshots")
    step = snapshot.load() or 0
    assert values.step == step
    print("loaded", step, flush=True)
    comm.barrier()
    if ends:
        snapshot.close()
        return
    (notes / f"pid{comm.rank}").write_text(str(os.getpid()))
    started_by = os.getppid()
    while os.getppid() == started_by:  # nobody would kill ranks whose test has been ended
        step += 1
        values.step = step
        _note(notes / f"begun{comm.rank}", step)
        snapshot.save(step)
        snapshot.wait()
        _note(notes / f"complete{comm.rank}", step)


def _note(path: Path, step: int) -> None:
    """One write of a file that is as long each time: a kill cannot leave a part of it."""
    number = os.open(path, os.O_WRONLY | os.O_CREAT)
    os.pwrite(number, b"%9d" % step, 0)
    os.close(number)


def _most(notes: Path, what: str, least: int) -> int:
    return max([least, *(int(path.read_text() or 0) for path in notes.glob(f"{what}*"))])


def _kill(notes: Path, what: str, after: dict[int, float]) -> None:
    """Once all ranks have noted `what`, ends each so many seconds after the one before."""
    deadline = time.monotonic() + PATIENCE
    while not all((notes / f"{what}{rank}").exists() and (notes / f"{what}{rank}").read_text() for rank in after):
        if time.monotonic() > deadline:
            return
        time.sleep(0.001)
    with contextlib.suppress(ProcessLookupError, FileNotFoundError):  # one that heard of the others' end may be gone
        pids = [int((notes / f"pid{rank}").read_text()) for rank in after]
        # An id may be another process's by then, but an open folder of /proc stays that of the first.
        folders = [os.open(f"/proc/{pid}", os.O_RDONLY) for pid in pids]
        for pid, folder, seconds in zip(pids, folders, after.values(), strict=True):
            time.sleep(seconds)
            os.stat("stat", dir_fd=folder)
            os.kill(pid, signal.SIGKILL)

"""Cases: functions that all ranks run one after the other. Each is a test, and one start of the ranks serves all.

A worker, tests/workers/NAME.py, has a list of them:

    CASES = Cases()
    case = CASES.add

    @case
    def lists(): ...

A test says which starts go through the cases of some workers; starts.py has Start:

    @over_ranks(Start("fork", 3, "NAME"), Start("mpi", 2, "NAME"))
    def test_name(start, case):
        start.check(case)
"""

from __future__ import annotations

import importlib
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    import pycoll

# Of the rank that runs a worker. A test that imports the worker, for its list, is no rank: it runs none of the cases.
comm: Any = None
RANK, SIZE, NEXT, PREV = 0, 1, 0, 0


class Cases(list[Callable[[], None]]):
    """A worker's, in the order in which ranks run them."""

    def add(self, case: Callable[[], None]) -> Callable[[], None]:
        self.append(case)
        return case


def run(ranks: pycoll.Communicator, names: Sequence[str]) -> None:
    """On every rank: all cases of the workers, or the cases that are named; each prints "RANK WORKER.CASE ok"."""
    global comm, RANK, SIZE, NEXT, PREV
    comm, RANK, SIZE = ranks, ranks.rank, ranks.size
    NEXT, PREV = (RANK + 1) % SIZE, (RANK - 1) % SIZE
    for module in [module for module in sys.modules if module.startswith("workers.")]:
        del sys.modules[module]  # forked from a test, which had imported them for their lists
    for name, case in [pair for each in names for pair in cases_of(each)]:
        try:
            case()
        except BaseException:
            print(f"{RANK} {name} failed\n{traceback.format_exc()}", flush=True)
            raise
        sys.stdout.write(f"{RANK} {name} ok\n")  # one write: lines stay whole
        sys.stdout.flush()
        comm.barrier()


def cases_of(name: str) -> Iterator[tuple[str, Callable[[], None]]]:
    """WORKER.CASE and the function, of a worker or a single case."""
    worker, _, wanted = name.partition(".")
    for case in importlib.import_module(f"workers.{worker}").CASES:
        if wanted in ("", case.__name__):
            yield f"{worker}.{case.__name__}", case


# ---- For cases


def ramp(rank: int, count: int, dtype: Any = np.float64) -> np.ndarray:
    return np.tile((np.arange(97) + rank).astype(dtype), count // 97 + 1)[:count].copy()


def total(count: int, dtype: Any = np.float64) -> np.ndarray:
    return sum(ramp(rank, count, dtype) for rank in range(SIZE))


def raises(kind: type[BaseException], words: str, call: Callable[[], object]) -> str:
    """What is raised, which must have these words."""
    try:
        call()
    except kind as error:
        assert words in str(error), f"wanted {words!r} in {error}"
        return str(error)
    raise AssertionError(f"no {kind.__name__} with {words!r}")

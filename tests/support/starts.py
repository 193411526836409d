"""Tests whose cases share one start of ranks. cases.py runs them on the ranks."""

import functools
import importlib
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support import cases
from support.launch import IMPORTS_TORCH, available, run_forked, run_ranks

RUN_CASES = Path(__file__).parents[1] / "run_cases.py"
EACH_CASE = {"timeout": 240, "progress": " ok\n"}  # Each case has so many seconds.
END = "end"  # what each start has beside its cases: all ranks end well, and leave nothing behind


class Start:
    """`n` ranks that run cases: forked from the test ("fork", or "tcp" over that), or started by one of LAUNCHERS.

    names: of workers, or WORKER.CASE for a single one. env: for ranks that a launcher starts.
    """

    def __init__(self, launcher: str, n: int, *names: str, **env: str) -> None:
        self.launcher, self.n, self.names, self.env = launcher, n, names, env
        self.marks: list[Any] = []

    def extended(self) -> Start:
        """Leaves this start to CI, where its folder runs in depth."""
        self.marks.append(pytest.mark.extended)
        return self

    def slow(self) -> Start:
        """Leaves this start to `make slow-test`."""
        self.marks.append(pytest.mark.slow)
        return self

    def campaign(self) -> Start:
        """Leaves this start to `make campaigns`: it repeats cases on another number of ranks."""
        self.marks.append(pytest.mark.campaign)
        return self

    def __str__(self) -> str:
        return f"{self.launcher}-{self.n}"

    @functools.cached_property
    def ended(self) -> tuple[bool, str]:
        """Whether all ranks ended well, and what they printed."""
        if self.launcher in ("fork", "tcp"):
            if "torch" in sys.modules:
                importlib.import_module("torch._dynamo")  # a process's first optimizer does, for seconds: once for all
            transport = "tcp" if self.launcher == "tcp" else "auto"
            ranks = run_forked(
                self.n, lambda comm: cases.run(comm, self.names), op_timeout=60, transport=transport, **EACH_CASE
            )
            return all(rank.code == 0 for rank in ranks), "".join(rank.output for rank in ranks)
        workers = [sys.modules.get(f"workers.{name.partition('.')[0]}") for name in self.names]
        env = self.env | (IMPORTS_TORCH if any(hasattr(worker, "torch") for worker in workers) else {})
        done = run_ranks(RUN_CASES, self.n, self.launcher, self.names, env=env, **EACH_CASE)
        return done.ok and not done.leftovers, f"{done}\n{done.leftovers}"

    def check(self, case: str) -> None:
        """Fails the test unless all ranks went through the case; skips it if another one kept them from it."""
        well, text = self.ended
        if case == END:
            if not well:
                pytest.fail(text, pytrace=False)
            return

        def has_passed(name: str) -> bool:
            return all(re.search(rf"^{rank} {name} ok$", text, re.MULTILINE) for rank in range(self.n))

        if has_passed(case):
            return
        failed = re.search(r"^\d+ (\S+) failed$", text, re.MULTILINE)
        culprit = failed[1] if failed else next(name for name in [*self.cases(), case] if not has_passed(name))
        if culprit != case:
            pytest.skip(f"{culprit} failed or timed out, and ended the run")
        pytest.fail(text, pytrace=False)

    def cases(self) -> list[str]:
        return [case for name in self.names for case, _ in cases.cases_of(name)]

    def parameters(self, *end: Any) -> Iterator[Any]:
        """What pytest wants to know of each case; `end`: marks of the last."""
        by_mpi = self.launcher in ("shm", "mpi")
        marks = [pytest.mark.mpi, pytest.mark.skipif(not available("mpi"), reason="no mpirun")] if by_mpi else []
        marks += [*self.marks, pytest.mark.timeout(0)]  # The first test runs all cases, which have their own deadlines.
        for case in self.cases():
            yield pytest.param(self, case, id=f"{self}-{case}", marks=marks)
        yield pytest.param(self, END, id=f"{self}-{END}", marks=[*marks, *end])


def over_ranks(first: Start, *others: Start) -> pytest.MarkDecorator:
    """A test of every case of every start. That the first ends well is the quick one: it says that no case failed."""
    parameters = [*first.parameters(pytest.mark.quick), *(each for start in others for each in start.parameters())]
    return pytest.mark.parametrize(("start", "case"), parameters)

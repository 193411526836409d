"""A short seed of the faults in faults/, over shared memory; `make faults` runs the long one."""

import re
import sys
from pathlib import Path

import pytest
from faults.kinds import KINDS, LONG
from support.effort import FULL, QUICK
from support.launch import available, run_command
from support.namespaces import missing

SEED = 16
ROUNDS = 4 if FULL else 1 if QUICK else 2  # of each kind
LIMIT = 240  # seconds for all, also on a machine that does something else


def inject(*arguments: str) -> str:
    """What the driver prints. A process of its own: it adopts what its ranks leave behind."""
    within = str(0.9 * LONG)  # not by an operation's deadline
    command = [sys.executable, "-m", "faults", "--seed", str(SEED), "--within", within, *arguments]
    ended = run_command(command, LIMIT, cwd=Path(__file__).parents[2])
    assert not ended.stderr, ended.stderr
    return ended.stdout


@pytest.fixture(scope="module")
def report() -> str:
    return inject("--count", str(ROUNDS * len(KINDS)))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [pytest.param("kill", marks=pytest.mark.extended), *sorted(KINDS.keys() - {"kill"})])
def test_others_notice_and_numbers_are_right(report: str, kind: str) -> None:
    row = re.search(rf"^{kind} +(\d+) +(\d+)\b", report, re.MULTILINE)
    assert row and row.groups() == (str(ROUNDS), "0"), report


@pytest.mark.slow
@pytest.mark.skipif(not available("mpi"), reason="no mpirun here")
@pytest.mark.parametrize("kind", ["exec", "no-threads"])
def test_over_mpi(kind: str) -> None:
    report = inject("--transport", "mpi", "--only", kind, "--count", "1")
    assert re.search(r"^all +1 +0\b", report, re.MULTILINE), report


@pytest.mark.extended
def test_kills_on_two_hosts_of_four_ranks() -> None:
    if why := missing():
        pytest.skip(why)
    report = inject("--transport", "2x4-tcp", "--only", "kill", "--count", "3")
    assert re.search(r"^all +3 +0\b", report, re.MULTILINE), report

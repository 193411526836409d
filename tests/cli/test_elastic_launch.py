"""`pycoll run --elastic` ends when the job has ended or cannot go on, with the right exit code."""

import os
import sys
from pathlib import Path

import pytest
from support.launch import run_command
from support.namespaces import LAUNCHER, Hosts, missing

from pycoll.cli.run.roster import Roster

WORKER = str(Path(__file__).parents[1] / "workers" / "elastic_endings.py")
RUN = [sys.executable, "-m", "pycoll.cli", "run", "-q", "--grace", "1"]


def roster_after(*reports, least=2, grace=0.0):
    """Three ranks have begun, and the launcher looks after each report."""
    roster = Roster(range(3), least, grace)
    for report in (*(("member", rank, rank) for rank in range(3)), *reports):
        roster.record(report)
        roster.cannot_go_on()
    return roster


def test_a_replacement_counts_only_while_a_member_can_admit_it():
    reports = [("exit", 0, 9), ("joining", 3), ("exit", 1, 9), ("joining", 4)]
    assert not roster_after(*reports).cannot_go_on() and not roster_after(*reports).is_over(is_whole=True)
    roster = roster_after(*reports, ("exit", 2, 9))
    assert roster.is_over(is_whole=True) and roster.is_over(is_whole=False) and roster.failure() == 9


def test_the_exit_code_is_not_that_of_a_failure_that_was_survived():
    survived = [("exit", 0, 137), ("lost", 0), ("joining", 3), ("member", 3, 3), ("joined", 3)]
    assert roster_after(*survived, ("exit", 1, 5), ("exit", 2, 1), ("exit", 3, 143)).failure() == 5
    assert roster_after(("exit", 0, 137), ("exit", 1, 1), ("exit", 2, 1)).failure() == 137


def test_an_excluded_rank_is_hung_unless_it_tries_to_come_back():
    assert roster_after(("lost", 2)).hung() == [2] and not roster_after(("lost", 2), grace=3600).hung()
    assert not roster_after(("recovering", 2, 2), ("lost", 2)).hung()
    assert not roster_after(("joining", 2), ("lost", 2), least=3).cannot_go_on()
    assert roster_after(("joining", 2), ("lost", 2), ("member", 2, 3)).members() == [0, 1, 2]
    roster = roster_after(("lost", 2), least=3)
    assert roster.cannot_go_on() and roster.failure() == 1


def test_a_host_leaves_a_rank_that_rejoins_to_the_other_hosts():
    roster = roster_after(("exit", 0, 9), ("exit", 1, 9), ("joining", 2), ("lost", 2), least=1)
    assert not roster.is_over(is_whole=False) and roster.is_over(is_whole=True)


def test_members_that_were_started_by_hand_count():
    reports = [("exit", 0, 9), ("lost", 0), ("joined", 3), ("exit", 1, 9), ("lost", 1)]
    assert not roster_after(*reports).cannot_go_on() and roster_after(*reports, ("exit", 2, 0)).has_succeeded()
    assert roster_after(*reports, ("lost", 3)).cannot_go_on()


@pytest.mark.cold  # The launcher finds a rank's processes by their environment.
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("case", "elastic", "code", "said"),
    [
        ("all_fail", "2:3", 7, "no member of the job is left; terminating rank"),
        ("one_hangs", "2", 0, "no member of the job is left; terminating rank 1"),
        ("one_hangs", "3", 1, ""),
        ("one_fails_before_init", "2:3", 7, "a rank has failed before the job began"),
    ],
)
def test_endings(case, elastic, code, said):
    done = run_command([*RUN, "-n", "3", "--elastic", elastic, WORKER, case], 90)
    assert done.returncode == code and said in done.stderr, done


@pytest.mark.cold
def test_a_hung_rank_is_replaced_by_one_with_its_local_rank_and_port():
    pytest.importorskip("prometheus_client")
    metrics = (
        f"PYCOLL_METRICS=127.77.{os.getpid() % 250}.1:19500"  # Three free ports in a row need an address of their own.
    )
    done = run_command([*RUN, "-n", "3", "--elastic", "2:3", "--env", metrics, WORKER, "one_is_replaced"], 90)
    assert done.returncode == 0 and "rank 1 was excluded from the job 1 s ago" in done.stderr, done
    assert "member 3 has local rank 1 and serves its metrics" in done.stdout, done


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
@pytest.mark.cold
@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "elastic", "code"), [("one_hangs", "3", 0), ("one_hangs", "4", 1), ("one_dies", "4", 9)]
)
def test_the_ranks_of_all_hosts_count(case, elastic, code):
    """Rank 1 is alone on its host if it hangs, and shares it if it dies."""
    with Hosts(3) as hosts:
        counts = (2, 1, 1) if case == "one_dies" else (1, 1, 2)
        where = ",".join(f"{name}:{count}" for name, count in zip(hosts.names, counts, strict=True))
        line = [*RUN, "--ssh", LAUNCHER, "--hosts", where, "--elastic", elastic, WORKER, case]
        done = hosts.run(hosts.on(0, line), 90)
    assert done.returncode == code, done

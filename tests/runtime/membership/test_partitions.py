"""Jobs that go on after losses, on hosts whose network is cut. `make faults` draws many more of these.

Each test also has the verdict of faults/network: right sums, one group, and all go on once the network is whole.
"""

from collections.abc import Callable

import pytest
from faults.network.job import PATIENCE, Job, Layout
from faults.network.kinds import between
from faults.network.verdict import run
from support.namespaces import Hosts, missing

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")

SOON = 20.0  # seconds; enough for a machine that does something else, and far less than the ranks' timeout


def survive(places: list[int], faults: Callable[[Job], None]) -> Job:
    with Hosts(max(places) + 1) as hosts:
        job, kind, text = run(hosts, Layout(places), faults, SOON)
    assert not kind, f"{kind}: {text}"
    return job


def going_on(job: Job) -> list[int]:
    """Waits for a quorum's next steps; returns the processes whose numbers are in the last sum."""
    assert job.quorum_goes_on()
    return [process for process, _ in max(job.noted("sum"), key=lambda event: event["step"])["parts"]]


def removed(job: Job) -> list[int]:
    return sorted({event["rank"] for event in job.noted("removed")})


def test_a_deaf_host_takes_no_healthy_rank_with_it() -> None:
    def faults(job: Job) -> None:
        job.cut([(1, 0), (2, 0)])
        assert going_on(job) == [1, 2]

    survive([0, 1, 2], faults)


def test_an_early_survivor_waits_for_a_late_one() -> None:
    def faults(job: Job) -> None:
        job.delay(2, 2 * PATIENCE)
        job.cut(between([0], [1, 2]))
        assert going_on(job) == [1, 2]

    survive([0, 1, 2], faults)


def test_the_half_with_rank_0_goes_on_if_it_has_the_highest_rank_too() -> None:
    def faults(job: Job) -> None:
        job.cut(between([0], [1]))
        assert going_on(job) == [0, 3]

    survive([0, 1, 1, 0], faults)


@pytest.mark.parametrize("grown", [False, True])
def test_a_removed_rank_is_told_and_rejoins(grown: bool) -> None:
    def faults(job: Job) -> None:
        job.cut([(2, 0), (2, 1), *([(0, 2), (1, 2)] if grown else [])])
        assert going_on(job) == [0, 1]
        if grown:
            job.add(1)
            assert job.until(lambda: any(event["rank"] == 3 for event in job.noted("sum")), 3 * SOON)
        job.heal()

    assert removed(survive([0, 1, 2], faults)) == [2]


def test_survivors_of_a_kill_wait_out_an_outage_without_a_majority() -> None:
    def faults(job: Job) -> None:
        job.kill(0)
        assert going_on(job) == [1, 2, 3]
        job.cut([*between([0], [1, 2]), *between([1], [2])])
        assert not job.quorum_goes_on()
        job.wait(PATIENCE + 1.5)
        assert not removed(job)
        job.heal()

    survive([0, 0, 1, 2], faults)

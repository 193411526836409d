"""The rules for slow ranks, codecs and links, and the alignment of clocks, on numbers that are made up."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pycoll.runtime.monitor.clock import Sample, align
from pycoll.runtime.monitor.diagnosis import diagnose_live
from pycoll.runtime.monitor.events import DONE, EVENT, TRANSFER
from pycoll.runtime.monitor.report import Failure, GroupReport, Report

MS, RANKS, STEPS = 1_000_000, 4, 6


def ring_job(compute=(), encode=(), transit=()):
    """Reports of ranks whose clocks are hours apart. Each argument: milliseconds more, by (step, rank)."""
    compute, encode, transit = (
        np.array([[MS * (usual + dict(more).get((step, rank), 0)) for rank in range(RANKS)] for step in range(STEPS)])
        for usual, more in ((20, compute), (2, encode), (1, transit))
    )
    events, transfers = np.zeros((RANKS, STEPS), EVENT), np.zeros((RANKS, STEPS, 2), TRANSFER)
    clocks, ended = np.arange(1, RANKS + 1) * 10**13, np.zeros(RANKS, int)
    for step in range(STEPS):
        started = ended + compute[step]
        met = started.max()
        posted = met + encode[step].max()
        ended = posted + transit[step]
        fields = {"kind": 1, "outcome": DONE, "sequence": step + 1, "meet": met - started, "encode": encode[step]}
        for name, value in (fields | {"started": started + clocks, "ended": ended + clocks}).items():
            events[name][:, step] = value
        for rank, at in enumerate(clocks):
            wait = ended[rank] - met - encode[step, rank]
            transfers[rank, step, 0] = step + 1, 1000, at + met, at + posted, 0, (rank + 1) % RANKS, 0
            transfers[rank, step, 1] = step + 1, 1000, at + met, at + ended[rank], wait, (rank - 1) % RANKS, 1
    reports = []
    for rank, now in enumerate((clocks + ended).tolist()):
        rings = events[rank], events[rank, :0], transfers[rank].ravel()
        group = GroupReport(
            "g", [*range(RANKS)], rank, "tcp", 0, STEPS, 0, 0, ["int8"], Failure("", -1, False, 0), *rings
        )
        reports.append(
            Report.unpack(Report("job", rank, f"host{rank}", 1, 0, now, 0, "", "", 0, [], {}, [group]).pack())
        )
    return reports


@pytest.mark.parametrize("rank", range(RANKS))
@pytest.mark.parametrize(
    ("what", "kind"), [("compute", "straggler"), ("encode", "slow codec"), ("transit", "slow link")]
)
def test_the_cause_is_named_and_not_what_follows_from_it(what, kind, rank):
    verdict = diagnose_live(ring_job(**{what: {(step, rank): 30 for step in (3, 4, 5)}}))
    assert (verdict.kind, verdict.ranks) == (kind, [rank])


@pytest.mark.parametrize("what", ["compute", "encode", "transit"])
def test_no_alarm_for_a_hiccup_or_where_all_are_slow(what):
    assert diagnose_live(ring_job(**{what: {(2, 1): 50}})) is None
    assert diagnose_live(ring_job(**{what: dict.fromkeys(np.ndindex(STEPS, RANKS), 50)})) is None


@settings(deadline=None, derandomize=True)
@given(
    st.floats(-199e-6, 199e-6),
    st.dictionaries(st.integers(0, 600), st.tuples(st.integers(1000, 10**7), st.floats(-1, 1)), min_size=1),
)
def test_an_alignment_is_as_certain_as_it_says(drift, measured):
    def offset(at):
        return 5 * 10**9 + drift * at

    samples = [
        Sample(s * 10**9, int(offset(s * 10**9) + off * (doubt - 2)), doubt) for s, (doubt, off) in measured.items()
    ]
    alignment, moments = align(samples, 0, 600 * 10**9), np.arange(601) * 10**9
    assert np.abs(alignment(moments) - moments - offset(moments)).max() <= alignment.uncertainty + 3

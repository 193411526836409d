"""Diagnoses a failed, hung or slow job from its ranks' reports, and returns one Verdict.

The checks compare only durations and counts, so they need no synchronized clocks.
"""

from collections.abc import Sequence

from .failures import failure_of
from .report import Report
from .silences import Missed, silence_of
from .slowdowns import slowdown_of
from .stalls import stall_of
from .verdict import Verdict


def diagnose_live(reports: Sequence[Report], missed: Missed | None = None) -> Verdict | None:
    """Diagnoses a running job. reports: Report.recent() of all ranks that answer."""
    return (
        failure_of(reports, past=False)
        or silence_of(missed or {}, [report.rank for report in reports])
        or stall_of(reports, "does not answer")
        or slowdown_of(reports)
    )


def diagnose_records(reports: Sequence[Report]) -> Verdict | None:
    """Diagnoses a job from its flight records: returns the problem at the time of writing, or else an earlier one."""
    return (
        failure_of(reports, past=False)
        or stall_of(reports, "has left no record")
        or slowdown_of([report.recent() for report in reports])
        or failure_of(reports, past=True)
        or slowdown_of(reports)
    )

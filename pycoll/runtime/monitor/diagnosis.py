"""Derives one verdict from the ranks' reports. No rule needs aligned clocks: they compare durations and counts."""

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
    """Diagnoses flight records: returns what was wrong at their end, or else earlier."""
    return (
        failure_of(reports, past=False)
        or stall_of(reports, "has left no record")
        or slowdown_of([report.recent() for report in reports])
        or failure_of(reports, past=True)
        or slowdown_of(reports)
    )

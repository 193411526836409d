"""`pycoll explain DIR`: reads flight records and names the rank that caused a hang, failure or slowdown."""

import argparse
import json
import re
import sys
from pathlib import Path

from ..base.logger import counted, named_ranks
from ..errors import InvalidArgument
from ..runtime.monitor import flight
from ..runtime.monitor.diagnosis import diagnose_records
from ..runtime.monitor.events import OUTCOMES, describe
from ..runtime.monitor.report import Report
from ..runtime.monitor.units import duration
from ..runtime.monitor.verdict import Verdict
from .error import CommandError
from .table import table


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("explain", help="diagnose a hang or failure from flight records", description=__doc__)
    add = parser.add_argument
    add(
        "directory",
        nargs="?",
        type=Path,
        metavar="DIR",
        help="folder of flight records (default: the newest in ~/.cache/pycoll/flight)",
    )
    add("--last", type=int, default=0, metavar="N", help="also list each rank's last N operations")
    add("--json", action="store_true", help="print the diagnosis as JSON")
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    folder = args.directory or [flight.cache(), *flight.cached_jobs()][-1]
    reports, unread = read(folder)
    try:
        verdict = diagnose_records(reports)
    except (ArithmeticError, LookupError, TypeError, ValueError) as error:
        raise CommandError(f"{folder} has flight records that contradict each other ({error})") from None
    if verdict is None and unread:
        raise CommandError(f"no diagnosis is possible, because {unread[0]}")
    verdict = verdict or _verdict_without_culprit(reports)
    print(json.dumps(verdict._asdict()) if args.json else verdict.sentence)
    if args.last > 0 and not args.json:
        rows = [row for report in reports for row in _last_operation_rows(report, args.last)]
        print("\n" + table(["rank", "comm", "operation", "outcome", "took", "began before the record"], rows, "><<<>>"))
    return 2 if unread else 0


def read(folder: Path) -> tuple[list[Report], list[str]]:
    """Returns the newest job's flight records in the folder, by rank, and why any other records are unreadable."""
    reports, unread = [], []
    for path in sorted(folder.glob("rank_*")):
        try:
            if not path.is_file():  # Reading a pipe would block forever.
                raise InvalidArgument(f"{path} is not a regular file")
            reports.append(flight.read(path))
        except (OSError, InvalidArgument) as error:
            cause = f"{path} cannot be read: {error.strerror}" if isinstance(error, OSError) else str(error)
            cause = cause.removeprefix("explain: ")
            print(f"pycoll explain: {cause}; skipping it", file=sys.stderr)
            if re.fullmatch(r"rank_\d+", path.name):  # Other files, such as logs, do not count as unreadable records.
                unread.append(cause)
    if not reports and unread:
        raise CommandError(f"{folder} has no flight record that can be read: {unread[0]}")
    if not reports:
        raise CommandError(f"{folder} has no flight records: wanted a folder with files rank_0, rank_1, ...")
    job = max(reports, key=lambda report: report.wall).job
    return sorted((report for report in reports if report.job == job), key=lambda report: report.rank), unread


def _verdict_without_culprit(reports: list[Report]) -> Verdict:
    events = max(sum(len(group.events) for group in report.groups) for report in reports)
    sentence = f"found no straggler or mismatched call in the last {counted(events, 'operation')} of "
    sentence += named_ranks(report.rank for report in reports)
    raised = [group.failure.sentence for report in reports for group in report.groups if group.failure.at]
    return Verdict("none", [], "", sentence + (f", but this was raised: {raised[0]}" if raised else ""))


def _last_operation_rows(report: Report, limit: int) -> list[list[object]]:
    events = [(group.id, event) for group in report.groups for event in [*group.events[-limit:], *group.under_way]]
    rows = []
    for name, event in sorted(events, key=lambda each: each[1]["started"])[-limit:]:
        times = [(event["ended"] or report.now) - event["started"], report.now - event["started"]]
        rows.append([report.rank, name, describe(event), OUTCOMES[event["outcome"]], *map(duration, times)])
    return rows

"""`pycoll status`: lists the jobs that `pycoll run` started on this machine.

It shows what each rank is doing, which ranks are stragglers, and which were lost and when.
"""

import argparse
import tempfile
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any

from ..errors import InvalidArgument
from ..runtime.environment.rank_state import join_addresses, member_of, recorded_state
from .run.history import read
from .run.members import states
from .top.job import running_jobs
from .top.view import View, views

_STOPPED = "T"  # the process state in /proc


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("status", help="list the jobs on this machine", description=__doc__)
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    """Lists the jobs, and returns exit code 1 if there is none."""
    jobs = [job for folder in sorted(Path(tempfile.gettempdir()).glob("pycoll-run-*")) if (job := describe(folder))]
    print("\n\n".join(jobs) if jobs else "no job of `pycoll run` on this machine")
    return int(not jobs)


def describe(folder: Path) -> str:
    """Returns a text that describes the job, or "" if the job has ended or belongs to another user."""
    try:
        history, running = read(folder), states(folder)
    except OSError:
        return ""
    except InvalidArgument as version_error:
        return str(version_error) if states(folder) else ""
    if not history or not running:
        return ""
    first_event = history[0]
    if first_event["event"] == "started":
        lines = [f"{' '.join(first_event['program'])}: pid {first_event['pid']}, since {_time_of_day(first_event)}"]
    else:
        lines = [f"the job in {folder}, whose history lacks its first line"]
    view = _view_of_last_second(folder)
    rows = {row["rank"]: row for row in view.get("ranks", ()) if "shares" in row}
    for rank, state in sorted(running.items()):
        activity = "is stopped" if state == _STOPPED else recorded_state(folder, rank) or "has started"
        member = member_of(folder, rank)
        label = f"rank {rank}" if member == rank else f"rank {rank}, now member {member},"
        lines.append(f"  {label} {_status_of(rows[member]) if member in rows else activity}")
    if view.get("verdict"):
        lines.append(f"  {view['verdict']['sentence']}")
    for event in history:
        if event["event"] == "rank ended":
            words = event["last_words"]
            lines.append(
                f"  rank {event['rank']} {event['how']} at {_time_of_day(event)}{': ' + words[-1] if words else ''}"
            )
    ended = [event["rank"] for event in history if event["event"] == "rank ended"]
    if addresses := join_addresses(folder, ended):
        lines.append(f"  others may join with PYCOLL_JOIN={','.join(addresses)}")
    return "\n".join(lines)


def _view_of_last_second(folder: Path) -> View:
    """Returns the `pycoll top` view of one second of the job. It is empty if no rank has a communicator."""
    for job in running_jobs():
        if job.run_dir == str(folder):
            with closing(job):
                return next(views(job, 1.0), {})
    return {}


def _status_of(row: dict[str, Any]) -> str:
    now = f"is in {row['operation']}" if row["state"] == "in" else "is not in a collective"
    place = f", at {row['place']}" if row["place"] else ""
    return f"{now}{place}; {1 - row['shares']['compute']:.0%} of the last second in collectives and codecs"


def _time_of_day(event: dict[str, Any]) -> str:
    return f"{datetime.fromisoformat(event['time']):%H:%M:%S}"

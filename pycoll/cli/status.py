"""`pycoll status`: the jobs that `pycoll run` has started on this machine: who is there, what each is doing, who is
slow, and who was lost and when."""

from __future__ import annotations

import argparse
import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path
from typing import Any

from ..comm.activity import Activity, ask
from ..comm.attendance import join_addresses, said
from .run.history import read
from .run.supervise import states

_STOPPED = "T"  # as Linux calls the state
_SLOW = 0.3  # of the time: who waits so much less than the median of the others is who they wait for


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("status", help="jobs on this machine", description=__doc__)
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    """Exit code 1 if there is no job."""
    jobs = [job for folder in sorted(Path(tempfile.gettempdir()).glob("pycoll-run-*")) if (job := describe(folder))]
    print("\n\n".join(jobs) if jobs else "no job of `pycoll run` on this machine")
    return int(not jobs)


def describe(folder: Path) -> str:
    """A job in lines; "" if it has ended, or is somebody else's."""
    try:
        history, running = read(folder), states(folder)
    except OSError:
        return ""
    if not history or not running:
        return ""
    begin = history[0]
    lines = [f"{' '.join(begin['program'])}: pid {begin['pid']}, since {_clock(begin)}"]
    awake = sorted(rank for rank, state in running.items() if state != _STOPPED)
    with ThreadPoolExecutor(len(running)) as threads:  # all watch the same second
        answers = zip(awake, threads.map(lambda rank: ask(folder, rank), awake), strict=True)
    activities = {rank: activity for rank, activity in answers if activity}
    for rank in sorted(running):
        known = (said(folder, rank) or "has begun") if rank in awake else "is stopped"
        lines.append(f"  rank {rank} {_status_of(activities[rank]) if rank in activities else known}")
    lines += _slow(activities)
    for event in history:
        if event["event"] == "rank ended":
            words = event["last_words"]
            lines.append(f"  rank {event['rank']} {event['how']} at {_clock(event)}{': ' + words[-1] if words else ''}")
    ended = [event["rank"] for event in history if event["event"] == "rank ended"]
    if addresses := join_addresses(folder, ended):
        lines.append(f"  others may join with PYCOLL_JOIN={','.join(addresses)}")
    return "\n".join(lines)


def _status_of(activity: Activity) -> str:
    now = f"is in {activity.collective}" if activity.collective else "is in no collective"
    return f"{now}, at {activity.place}; {activity.waiting:.0%} of the last second in collectives"


def _slow(activities: dict[int, Activity]) -> list[str]:
    lines = []
    for rank, own in activities.items():
        others = statistics.median([each.waiting for other, each in activities.items() if other != rank] or [0])
        if others - own.waiting > _SLOW:
            lines.append(f"  rank {rank} is slow: it waits {own.waiting:.0%} of the time, the others {others:.0%}")
    return lines


def _clock(event: dict[str, Any]) -> str:
    return f"{datetime.fromisoformat(event['time']):%H:%M:%S}"

"""`pycoll top`: shows a running job live: each rank's operation and bandwidth, stragglers and hangs.

Run it on any host of the job, as the job's user; it works with every launcher. From another host, pass --at, with
the job's key or a certificate.
"""

import argparse
import json
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path

from ...base.logger import counted
from ...runtime.environment.settings import flight_prefix
from ...runtime.monitor import flight
from .. import values
from ..error import CommandError
from . import choice
from .job import RunningJob
from .view import views


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("top", help="watch a running job", description=__doc__)
    add = parser.add_argument
    choice.add_options(parser)
    add("--interval", type=values.duration, default=0.5, metavar="S", help="refresh interval (default: 0.5)")
    add("--once", action="store_true", help="print once and exit")
    add_exclusive = parser.add_mutually_exclusive_group().add_argument
    add_exclusive("--json", action="store_true", help="print one line of JSON per refresh")
    add_exclusive(
        "--web",
        nargs="?",
        const="0",
        metavar="[HOST:]PORT",
        help="serve a web dashboard (default: 127.0.0.1, a free port)",
    )
    add_exclusive("--record", type=Path, metavar="DIR", help="write all ranks' flight records to DIR and exit")
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    if not 0.01 <= args.interval <= 3600:
        raise CommandError(f"--interval {args.interval:g}: wanted 0.01 to 3600 seconds")
    with closing(choice.choose(args)) as job, suppress(KeyboardInterrupt):
        updates = islice(views(job, args.interval), 1 if args.once else None)
        if args.record:
            _write_flight_records(job, args.record)
        elif args.json:
            for view in updates:
                print(json.dumps(view), flush=True)
        elif args.web is not None:
            from .web import serve

            serve(updates, args.web)
        else:
            from .terminal import show

            show(updates, live=not args.once)
    return 0


def _write_flight_records(job: RunningJob, folder: Path) -> None:
    reports, prefix = job.records(), flight_prefix()
    try:
        for report in reports:
            flight.write(report, folder, prefix)
    except OSError as error:
        raise CommandError(f"--record {folder}: {error.strerror}") from None
    print(f"records of {len(reports)} of {counted(len(job.ranks), 'rank')}: pycoll explain {folder}")

"""`pycoll timeline`: summarizes a trace from `pycoll run --timeline`, or splits it into one file per rank."""

import argparse
import json
from pathlib import Path

from ..error import CommandError
from .reading import read
from .split import split
from .summary import as_text, summarize


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("timeline", help="summarize or split a timeline", description=__doc__)
    actions = parser.add_subparsers(dest="action", required=True)
    summary = actions.add_parser(
        "summary", help="report overlap, exposed communication, stragglers and bytes per codec"
    )
    summary.add_argument("file", type=Path, metavar="FILE", help="a trace from `pycoll run --timeline`")
    summary.add_argument(
        "--steps", type=int, default=5, metavar="N", help="list the N steps that lost most time (default: 5)"
    )
    summary.add_argument("--json", action="store_true", help="print the full summary, with every step, as JSON")
    summary.set_defaults(main=_run_summary)
    parts = actions.add_parser("split", help="write one file per rank, for HTA and TraceLens")
    parts.add_argument("file", type=Path, metavar="FILE", help="a trace from `pycoll run --timeline`")
    parts.add_argument("directory", type=Path, metavar="DIR", help="output folder")
    parts.set_defaults(main=_run_split)


def _run_summary(args: argparse.Namespace) -> int:
    summary = summarize(read(args.file))
    print(json.dumps(summary) if args.json else as_text(summary, max(args.steps, 0)))
    return 0


def _run_split(args: argparse.Namespace) -> int:
    try:
        print(*split(read(args.file), args.directory), sep="\n")
    except OSError as error:
        raise CommandError(f"{args.directory}: {error.strerror}") from None
    return 0

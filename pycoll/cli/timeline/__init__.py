"""`pycoll timeline`: what a file of `pycoll run --timeline` says, and a file a rank for tools that want that."""

from __future__ import annotations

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
    summary = actions.add_parser("summary", help="overlap, exposed communication, slowest ranks, bytes by codec")
    summary.add_argument("file", type=Path, metavar="FILE")
    summary.add_argument("--steps", type=int, default=5, metavar="N", help="list the N steps that lost most (5)")
    summary.add_argument("--json", action="store_true", help="all of it, with every step, as JSON")
    summary.set_defaults(main=_summary)
    parts = actions.add_parser("split", help="a file a rank, for the analyses of HTA and TraceLens")
    parts.add_argument("file", type=Path, metavar="FILE")
    parts.add_argument("directory", type=Path, metavar="DIR")
    parts.set_defaults(main=_split)


def _summary(args: argparse.Namespace) -> int:
    summary = summarize(read(args.file))
    print(json.dumps(summary) if args.json else as_text(summary, max(args.steps, 0)))
    return 0


def _split(args: argparse.Namespace) -> int:
    try:
        print(*split(read(args.file), args.directory), sep="\n")
    except OSError as error:
        raise CommandError(f"{args.directory}: {error.strerror}") from None
    return 0

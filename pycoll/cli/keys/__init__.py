"""`pycoll keys`: an authority, certificates with roles, and keys for files. See docs/security.md."""

from __future__ import annotations

import argparse

from ...errors import Error
from ..error import CommandError
from . import data, identities


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("keys", help="make, sign and revoke keys", description=__doc__)
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
    identities.add_parsers(actions)
    data.add_parsers(actions)
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    try:
        args.act(args)
    except Error as error:
        raise CommandError(str(error).removeprefix("keys: ")) from None
    except OSError as error:
        raise CommandError(f"{error.filename}: {error.strerror}") from None
    return 0

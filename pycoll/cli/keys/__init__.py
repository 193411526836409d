"""`pycoll keys`: manages a certificate authority (CA), mTLS certificates, and keys for encrypted files.

Each certificate names a party (its holder) and a role. See docs/reference/security.md.
"""

import argparse

from ...errors import Error
from ..error import CommandError
from . import data, identities


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("keys", help="manage mTLS certificates and encryption keys", description=__doc__)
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

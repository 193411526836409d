"""`pycoll audit verify FILE`: checks that a secure job's audit log has not been tampered with.

Signers must be certified by the CA given with --ca, or else by that of PYCOLL_IDENTITY or PYCOLL_SECRET.
"""

import argparse
import os
from pathlib import Path
from typing import Any

from ..base.files import trimmed
from ..base.logger import counted
from ..errors import InvalidArgument
from ..runtime.environment import variables
from ..runtime.security.audit_verification import Altered, verify
from ..runtime.security.authority import Authority
from ..runtime.security.certificates import AUTHORITY, read_certificates
from .error import CommandError


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("audit", help="verify a secure job's audit log", description=__doc__)
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
    add = actions.add_parser("verify", help="detect tampering and truncation", description=__doc__).add_argument
    add("file", type=Path, help="the audit log")
    add("--ca", type=Path, metavar="PATH", help=f"the CA certificate ({AUTHORITY}), or a folder that contains it")
    add("--head", type=Path, metavar="FILE", help="a copy of the log's head file that was kept elsewhere")
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    """Verifies the audit log, and returns exit code 1 if it was altered."""
    try:
        authorities = _load_ca_certificates(args.ca or variables.path("PYCOLL_IDENTITY"))
        verified = verify(args.file, *authorities, head=args.head)
    except Altered as altered:
        print(f"{args.file}: {altered}")
        return 1
    except InvalidArgument as error:
        raise CommandError(str(error).removeprefix("audit: ")) from None
    except OSError as error:
        raise CommandError(f"{error.filename}: {error.strerror}") from None
    print(f"{args.file}: {counted(verified.events, 'event')} in {counted(verified.lines, 'line')} are intact")
    print(f"signed by {', '.join(sorted(verified.parties))}; the last hash is {verified.hash.decode()}")
    if not verified.is_closed:
        print("the log is not closed: its job is still running, or was killed")
    if verified.lost:
        print(f"{counted(verified.lost, 'event')} could not be written")
    if not authorities:
        print(f"its CA, {' and '.join(sorted(verified.authorities))}, is not checked without --ca or PYCOLL_SECRET")
    return 0


def _load_ca_certificates(path: Path | None) -> list[Any]:
    if path:
        return read_certificates("audit", path / AUTHORITY if path.is_dir() else path)
    if not (secret := os.environ.get("PYCOLL_SECRET")):
        return []
    # In an earlier release's log, nothing links the CA of a secret that ends in a newline to that of the trimmed
    # secret.
    forms = dict.fromkeys([trimmed(secret), secret, trimmed(secret) + "\n"])
    return [Authority.of_secret(form).certificate for form in forms]

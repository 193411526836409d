"""`pycoll federate serve` and `join`: run a script with a Federation as its server, or as one of its parties.

The script is the one that `pycoll run` simulates. Options come before it. Certificates are from `pycoll keys`."""

from __future__ import annotations

import argparse
import os
import re
import sys
from pathlib import Path

from ..environment import variables
from ..errors import InvalidArgument
from ..federated.deployed.deployment import VARIABLE, Party, Server, as_text, path_of
from ..files import read_text
from . import values
from .error import CommandError


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("federate", help="deploy a federated script", description=__doc__)
    parser.set_defaults(main=main)
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")

    add = actions.add_parser("serve", help="be the server", description=__doc__).add_argument
    add("--port", type=int, required=True, help="the one port that parties must reach")
    add("--host", default="", help="the address to listen at (all)")
    add("--parties", required=True, metavar="NAMES", help="with commas, as in their certificates; or @FILE of them")
    add("--identity", type=Path, metavar="FOLDER", help="with the role member (PYCOLL_IDENTITY)")
    add("--state", type=Path, metavar="FILE", help="written after each round; a restarted server resumes from it")
    add("--encrypt", type=Path, metavar="FILE", help="the key of the state, from `pycoll keys data`")
    add("--audit", type=Path, metavar="FILE", help="the audit log (PYCOLL_AUDIT)")
    add("--least", type=values.count, metavar="N", help="no round begins with fewer parties")
    seconds = {"type": values.deadline, "metavar": "SECONDS"}
    add("--wait", default=Server.wait, **seconds, help="for all parties at the start (%(default)g)")
    add("--silence", default=Server.silence, **seconds, help="after which either end hangs up (%(default)g)")
    add("--timeout", default=Server.timeout, **seconds, help="for enough parties, and for answers (%(default)g)")
    add("script", help="a Python file")
    add("arguments", nargs=argparse.REMAINDER, help="its arguments")

    add = actions.add_parser("join", help="be a party", description=__doc__).add_argument
    add("--server", required=True, metavar="HOST:PORT", help="its address")
    add("--identity", type=Path, metavar="FOLDER", help="with the role client (PYCOLL_IDENTITY)")
    add("--state", type=Path, metavar="FILE", help="keeps a codec's residual across restarts")
    add("--encrypt", type=Path, metavar="FILE", help="the key of the state, from `pycoll keys data`")
    add("--timeout", default=Party.timeout, **seconds, help="for reaching the server (%(default)g)")
    add("script", help="a Python file")
    add("arguments", nargs=argparse.REMAINDER, help="its arguments")


def main(args: argparse.Namespace) -> int:
    """This process becomes the script, so signals and the exit code are the script's own."""
    try:
        deployment = _deployment(args)
    except InvalidArgument as wrong:
        raise CommandError(str(wrong).partition(": ")[2]) from None
    if not Path(args.script).exists():
        raise CommandError(f"the script {args.script} is not there, wanted a Python file")
    # A script may call init() for its simulation. That makes a job of one rank, which these are not meant for.
    env = {name: value for name, value in os.environ.items() if name not in ("PYCOLL_IDENTITY", "PYCOLL_AUDIT")}
    env |= {VARIABLE: as_text(deployment), "PYCOLL_LOG": variables.text("PYCOLL_LOG") or "info"}
    os.execve(sys.executable, [sys.executable, "-u", args.script, *args.arguments], env)


def _deployment(args: argparse.Namespace) -> Server | Party:
    if not (identity := path_of(args.identity, "PYCOLL_IDENTITY")):
        raise CommandError("there is no identity, wanted --identity with a folder from `pycoll keys`")
    files = identity, path_of(args.state), path_of(args.encrypt)
    if args.action == "join":
        return Party(args.server, *files, args.timeout)
    listed = read_text("federate", Path(args.parties[1:]).expanduser()) if args.parties[:1] == "@" else args.parties
    parties, audit = re.findall(r"[^\s,]+", listed), path_of(args.audit, "PYCOLL_AUDIT")
    return Server(args.port, parties, *files, audit, args.host, args.least, args.wait, args.silence, args.timeout)

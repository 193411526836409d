"""`pycoll federate serve` and `join`: run a federated script as the server, or as a client (a party).

Use the same script that `pycoll run` simulates, and put options before it. Create certificates with `pycoll keys`.
"""

import argparse
import os
import sys
from pathlib import Path

from ..base.files import read_text
from ..errors import InvalidArgument
from ..federated.deployed.deployment import VARIABLE, Party, Server, as_text, path_of
from ..runtime.environment import variables
from . import values
from .error import CommandError


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("federate", help="deploy a federated script", description=__doc__)
    parser.set_defaults(main=main)
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")

    add = actions.add_parser("serve", help="run the server", description=__doc__).add_argument
    add("--port", type=int, required=True, help="the port that clients connect to")
    add("--host", default="", help="the address to listen on (default: all)")
    add(
        "--parties",
        required=True,
        metavar="NAMES",
        help="the clients' certificate names, comma-separated, or @FILE for a file of names and # comments",
    )
    add(
        "--identity",
        type=Path,
        metavar="FOLDER",
        help="certificate folder with the role member (default: PYCOLL_IDENTITY)",
    )
    add(
        "--state",
        type=Path,
        metavar="FILE",
        help="checkpoint that is written after each round; a restarted server resumes from it; privacy requires it",
    )
    add("--encrypt", type=Path, metavar="FILE", help="encrypt --state with this key file from `pycoll keys data`")
    add("--audit", type=Path, metavar="FILE", help="write an audit log to FILE (default: PYCOLL_AUDIT)")
    add("--least", type=values.count, metavar="N", help="minimum number of clients to start a round")
    seconds = {"type": values.deadline, "metavar": "SECONDS"}
    add("--wait", default=Server.wait, **seconds, help="time to wait for all clients at startup (default: %(default)g)")
    add(
        "--silence",
        default=Server.silence,
        **seconds,
        help="heartbeat timeout, after which either side disconnects (default: %(default)g)",
    )
    add(
        "--timeout",
        default=Server.timeout,
        **seconds,
        help="time to wait for enough clients, and for their replies (default: %(default)g)",
    )
    add("script", help="the Python script to run")
    add("arguments", nargs=argparse.REMAINDER, help="arguments for the script")

    add = actions.add_parser("join", help="run a client", description=__doc__).add_argument
    add("--server", required=True, metavar="HOST:PORT", help="the server's address")
    add(
        "--identity",
        type=Path,
        metavar="FOLDER",
        help="certificate folder with the role client (default: PYCOLL_IDENTITY)",
    )
    add("--state", type=Path, metavar="FILE", help="keeps the error feedback, and the ledger that privacy requires")
    add("--encrypt", type=Path, metavar="FILE", help="encrypt --state with this key file from `pycoll keys data`")
    add(
        "--timeout",
        default=Party.timeout,
        **seconds,
        help="timeout for connecting to the server (default: %(default)g)",
    )
    add("--budget", type=float, metavar="EPSILON", help="refuse rounds beyond this privacy budget; needs --state")
    add("--delta", type=float, default=Party.delta, help="the delta of --budget (default: %(default)g)")
    add("--least-noise", type=float, metavar="NOISE", help="refuse a method with a smaller noise multiplier")
    add("script", help="the Python script to run")
    add("arguments", nargs=argparse.REMAINDER, help="arguments for the script")


def main(args: argparse.Namespace) -> int:
    """Replaces this process with the script, so that signals and the exit code are the script's own."""
    try:
        deployment = _make_deployment(args)
    except InvalidArgument as error:
        raise CommandError(str(error).partition(": ")[2]) from None
    if not Path(args.script).exists():
        raise CommandError(f"the script {args.script} does not exist, wanted a Python file")
    # A script may call init() for its simulation. These variables are not meant for the one-rank job that it creates.
    env = {name: value for name, value in os.environ.items() if name not in ("PYCOLL_IDENTITY", "PYCOLL_AUDIT")}
    env |= {VARIABLE: as_text(deployment), "PYCOLL_LOG": variables.text("PYCOLL_LOG") or "info"}
    os.execve(sys.executable, [sys.executable, "-u", args.script, *args.arguments], env)


def _read_party_names(given: str) -> list[str]:
    from ..runtime.security.party_list import parse_parties  # It imports cryptography.

    if given.startswith("@"):
        return parse_parties("federate", given[1:], read_text("federate", Path(given[1:]).expanduser()))
    return parse_parties("federate", "--parties", given)


def _make_deployment(args: argparse.Namespace) -> Server | Party:
    if not (identity := path_of(args.identity, "PYCOLL_IDENTITY")):
        raise CommandError("there is no identity, wanted --identity with a folder from `pycoll keys`")
    files = identity, path_of(args.state), path_of(args.encrypt)
    if args.action == "join":
        limits = {"budget": args.budget, "delta": args.delta, "least_noise": args.least_noise}
        return Party(args.server, *files, args.timeout, **limits)
    parties, audit = _read_party_names(args.parties), path_of(args.audit, "PYCOLL_AUDIT")
    return Server(args.port, parties, *files, audit, args.host, args.least, args.wait, args.silence, args.timeout)

"""The options --hosts, --hostfile and --ssh, for every command that takes hosts."""

import argparse
import shlex
import shutil
from pathlib import Path

from ..errors import InvalidArgument
from ..runtime.environment.hostlist import Host, parse_hosts, read_hostfile
from .error import CommandError

SSH = "ssh -T -o BatchMode=yes"


def add_to(parser: argparse.ArgumentParser, purpose: str) -> None:
    add = parser.add_argument
    add("--hosts", default="", help=f"{purpose}, as a:4,b:4 or node[01-04]:8 (default: this machine)")
    add("--hostfile", type=Path, help="read the hosts from an Open MPI, MPICH, PBS or SGE host file")
    add("--ssh", default=SSH, help="remote shell command (default: %(default)r)")


def entries_of(args: argparse.Namespace) -> list[Host]:
    """Returns the hosts that --hosts or --hostfile names. An empty list means this machine."""
    try:
        if args.hostfile:
            return read_hostfile("--hostfile", args.hostfile)
        return parse_hosts("--hosts", args.hosts) if args.hosts else []
    except InvalidArgument as error:
        raise CommandError(str(error)) from None


def remote_shell(ssh: str) -> list[str]:
    """Returns the words of the --ssh command, to which a host's name is appended."""
    try:
        words = shlex.split(ssh)
    except ValueError as error:
        raise CommandError(f"--ssh {ssh!r}: {str(error).lower()}") from None
    if not words:
        raise CommandError(f"--ssh is empty, wanted a command such as {SSH!r}")
    # A script that stands in for ssh may take its first argument for the host.
    return [*words, "--"] if words[0] in ("ssh", shutil.which("ssh")) and words[-1] != "--" else words

"""`pycoll doctor`: checks the installation and this machine, and suggests a fix for each problem."""

import argparse
import dataclasses
import json
import os
import shutil
import textwrap

from .. import host_options
from ..machine import ranks_from
from ..table import table
from . import (
    check_frameworks,
    check_gpu,
    check_hosts,
    check_machine,
    check_mpi,
    check_patches,
    check_ranks,
    check_security,
    check_software,
)
from .check import Check


def add_parser(commands: argparse._SubParsersAction) -> None:
    parser = commands.add_parser("doctor", help="check the installation and suggest fixes", description=__doc__)
    sizes = (os.environ.get(name, "").strip() for name in ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "WORLD_SIZE"))
    size = next((int(size) for size in sizes if size.isdecimal()), 2)
    parser.add_argument(
        "-n", "--ranks", type=ranks_from(1), default=size, help="number of ranks you plan to run (default 2)"
    )
    host_options.add_to(parser, "test the network between these hosts")
    parser.add_argument("--json", action="store_true", help="print JSON: a list of {name, status, found, fix}")
    parser.set_defaults(main=main)


def main(args: argparse.Namespace) -> int:
    """Prints the report, and returns exit code 1 if any check has failed."""
    if entries := host_options.entries_of(args):
        checks = check_hosts.run_checks(entries, args.ssh)
    else:
        checks = [*check_software.run_checks(), *check_patches.run_checks(), *check_frameworks.run_checks()]
        checks += [*check_gpu.run_checks(), *check_mpi.run_checks()]
        checks += [*check_machine.run_checks(args.ranks), *check_ranks.run_checks()]
    checks.append(check_security.encryption(between_hosts=bool(entries)))
    if args.json:
        print(json.dumps([dataclasses.asdict(check) for check in checks], indent=2))
    else:
        show(checks)
    return int(any(check.status == "fail" for check in checks))


def show(checks: list[Check]) -> None:
    room = max(40, shutil.get_terminal_size((160, 25)).columns - max(len(check.name) for check in checks) - 8)
    rows = []
    for check in checks:  # a command stays on its line, so that it can be copied
        found = textwrap.fill(check.found, room, break_on_hyphens=False)
        rows.append((check.status, check.name, f"{found}\nfix: {check.fix}" if check.fix else found))
    print(table(("", "check", "result"), rows, "<<<"))
    print(", ".join(f"{sum(check.status == status for check in checks)} {status}" for status in ("ok", "warn", "fail")))

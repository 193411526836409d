"""The `pycoll` command launches, benchmarks, monitors and debugs distributed jobs.

Run `pycoll COMMAND --help` for the options of a command.
"""

import argparse
import importlib
import io
import os
import sys
from collections.abc import Sequence
from contextlib import redirect_stderr, suppress
from pathlib import Path
from types import ModuleType

from .._build_info import VERSION
from ..base.uncaught import end_with
from ..errors import Error
from .error import CommandError

COMMANDS = (
    "doctor",
    "run",
    "bench",
    "tune",
    "advise",
    "check",
    "status",
    "top",
    "timeline",
    "explain",
    "keys",
    "evict",
    "audit",
    "federate",
)
_COMMANDS_WITH_PROGRAM = ("run", "federate")


def __getattr__(name: str) -> ModuleType:
    if name in COMMANDS:
        return importlib.import_module(f".{name}", __name__)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def main(argv: Sequence[str] | None = None) -> int:
    """Runs `pycoll ARGUMENTS` and returns its exit code."""
    parser = argparse.ArgumentParser(prog="pycoll", description=__doc__)
    parser.add_argument("--version", action="version", version=f"pycoll {VERSION}")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    words = sys.argv[1:] if argv is None else list(argv)
    # Importing the other commands would take a fifth of this command's start-up time.
    for name in words[:1] if words and words[0] in COMMANDS else COMMANDS:
        importlib.import_module(f".{name}", __name__).add_parser(commands)
    own_count = _count_own_arguments(parser, words) if words and words[0] in _COMMANDS_WITH_PROGRAM else len(words)
    # Commands that start themselves as ranks need their command line.
    args = parser.parse_args(words[:own_count], argparse.Namespace(words=words))
    if words[own_count:]:
        # As under torchrun, the command's first `--` is a separator if it comes right before or after the program.
        # A launcher has dropped the separator already when it starts this command on another host.
        is_separator = words[own_count] == "--" and "--" not in words[:own_count] and not getattr(args, "part", None)
        args.arguments = words[own_count + 1 :] if is_separator else words[own_count:]
    for name, value in vars(args).items():
        if isinstance(value, Path):  # a shell leaves the ~ of --option=~/file as it is
            setattr(args, name, Path(os.path.expanduser(value)))  # noqa: PTH111 (Path's raises for an unknown user)
    try:
        return args.main(args)
    except BrokenPipeError:  # the reader of our output left, as `head` does
        return 0
    except (CommandError, Error) as error:
        sys.stderr.write(f"pycoll {args.command}: {error}\n")  # One write, so that the lines of ranks stay whole.
        if isinstance(error, Error) and _is_rank():
            end_with(error)  # The peers learn of the error at once, and this rank does not wait for them at exit.
        return 2


def _is_rank() -> bool:
    from ..runtime.environment.launcher import is_launched  # Most commands start faster without this import.

    with suppress(Error):  # If the launcher's variables are invalid, this process has joined no job.
        return is_launched()
    return False


def _count_own_arguments(parser: argparse.ArgumentParser, words: list[str]) -> int:
    """Returns how many command-line arguments belong to `pycoll`, up to and including the name of the user's program.

    That is the shortest prefix that parses. argparse must not see the program's own arguments, since it would match
    them against abbreviations of pycoll's options.
    """
    for count in range(2, len(words)):
        try:
            with redirect_stderr(io.StringIO()):
                parser.parse_known_args(words[:count])
            return count
        except SystemExit as end:
            if not end.code:  # argparse has shown the help or the version.
                raise
    return len(words)

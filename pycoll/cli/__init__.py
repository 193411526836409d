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
_START_PROGRAMS = ("run", "federate")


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
    # To import the other commands would take a fifth of the time in which this one starts.
    for name in words[:1] if words and words[0] in COMMANDS else COMMANDS:
        importlib.import_module(f".{name}", __name__).add_parser(commands)
    own = _own_words(parser, words) if words and words[0] in _START_PROGRAMS else len(words)
    # Commands that start themselves as ranks need the words.
    args = parser.parse_args(words[:own], argparse.Namespace(words=words))
    if words[own:]:
        # As under torchrun, the command's first `--` is a separator if it comes right before or after the program.
        # A launcher that starts its parts on other hosts has dropped that already.
        is_separator = words[own] == "--" and "--" not in words[:own] and not getattr(args, "part", None)
        args.arguments = words[own + 1 :] if is_separator else words[own:]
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
            end_with(error)  # Its peers learn of it at once, and it does not wait for them at exit.
        return 2


def _is_rank() -> bool:
    from ..runtime.environment.launcher import is_launched  # Most commands start faster without it.

    with suppress(Error):  # With a launcher's variables that are wrong, it has joined no job.
        return is_launched()
    return False


def _own_words(parser: argparse.ArgumentParser, words: list[str]) -> int:
    """How many words the command has up to its program's name, which is the shortest complete command.

    The rest is kept from argparse, which would look for abbreviations in it.
    """
    for count in range(2, len(words)):
        try:
            with redirect_stderr(io.StringIO()):
                parser.parse_known_args(words[:count])
            return count
        except SystemExit as end:
            if not end.code:  # It has shown the help or the version.
                raise
    return len(words)

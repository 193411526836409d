"""A benchmark's command line: its options, its help and how it exits."""

import argparse
import re
import signal
import sys
from pathlib import Path
from typing import NoReturn


class _HelpWithDefaults(argparse.RawDescriptionHelpFormatter):
    def _get_help_string(self, action: argparse.Action) -> str:
        text, default = action.help or "", action.default
        if default is False or default in (None, "", [], argparse.SUPPRESS) or "default" in text:
            return text
        if isinstance(default, (list, tuple)):
            default = (" " if action.nargs else ",").join(map(str, default))
        return f"{text} (default: {str(default).replace('%', '%%')})"


def parser_of(doc: str | None) -> argparse.ArgumentParser:
    """A parser whose --help shows the script's docstring and each option's default."""
    return argparse.ArgumentParser(description=doc, formatter_class=_HelpWithDefaults)


def parser_with_json(doc: str | None, default: Path | None = None) -> argparse.ArgumentParser:
    parser = parser_of(doc)
    parser.add_argument("--json", type=Path, default=default, metavar="FILE", help="write the results to this file")
    return parser


def sizes(text: str) -> list[int]:
    """Parses a list of byte counts such as 8,1K,64M."""
    units = {"": 1, "K": 1 << 10, "M": 1 << 20}
    found = [re.fullmatch(r"(\d+)([KM]?)", word.strip().upper()) for word in text.split(",")]
    if not all(found):
        raise argparse.ArgumentTypeError(f"{text!r} is not like 8,1K,64K,1M")
    chosen = [int(m[1]) * units[m[2]] for m in found if m]
    if not all(4 <= n <= 256 << 20 for n in chosen):
        raise argparse.ArgumentTypeError(f"{text!r} has a size that is not 4 bytes to 256M")
    return chosen


def say(line: str) -> None:
    print(line, flush=True)


def fail(message: str) -> NoReturn:
    """Exits with status 1 and a message that names the script."""
    sys.exit(f"bench/{Path(sys.argv[0]).name}: {message}")


def exit_on_sigterm() -> None:
    """Makes SIGTERM raise SystemExit, so that `with` blocks remove their processes and hosts."""

    def terminate(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # A second signal must not interrupt the cleanup.
        fail("terminated")

    signal.signal(signal.SIGTERM, terminate)

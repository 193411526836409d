#!/usr/bin/env python3
"""Rewrites the marked parts of docs/reference/commands.md and api.md from the parsers and docstrings of pycoll.

Run it after changing a command's options or help, or a member of Communicator or Work.
"""

import argparse
import difflib
import inspect
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import pycoll
from pycoll import cli

REFERENCE = Path(__file__).resolve().parent.parent / "docs" / "reference"
PART = re.compile(r"(<!-- tools/write_reference\.py writes: (.+?) -->\n).*?(<!-- end -->)", re.DOTALL)
POINTER = re.compile(r"\s*(See )?docs/\S+\.md[^.]*\.")  # A help text's sentence that refers to the manual.


def escaped(text: str) -> str:
    """Returns plain text as one line of Markdown. Code spans stay as they are, and options become code spans."""
    pieces = re.split(r"(`+[^`]+`+)", " ".join(text.split()))
    for index in range(0, len(pieces), 2):
        plain = re.sub(r"[*<\[]", r"\\\g<0>", pieces[index])
        pieces[index] = re.sub(r"(?<![\w-])(--[a-z][\w-]*|PYCOLL_\w+(=\w+)?)", r"`\g<0>`", plain)
    return "".join(pieces)


def table(header: tuple[str, str], rows: Iterable[tuple[str, str]]) -> str:
    """Returns a Markdown table of two columns."""
    lines = [header, ("---", "---"), *rows]
    return "\n".join(f"| {' | '.join(cell.replace('|', r'\|') for cell in line)} |" for line in lines)


def subcommands(parser: argparse.ArgumentParser) -> Iterator[tuple[argparse.ArgumentParser, str]]:
    """Yields the parser and the one-line help of each subcommand."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for choice in action._choices_actions:
                yield action.choices[choice.dest], choice.help or ""


def argument_row(action: argparse.Action) -> tuple[str, str]:
    """Returns how an argument is written, and its help with its choices."""
    value = str(action.metavar or action.dest.upper())
    meaning = escaped((action.help or "") % vars(action))
    if action.choices and not action.metavar:
        meaning += f". One of {', '.join(f'`{choice}`' for choice in action.choices)}."
    shapes: dict[int | str | None, str] = {0: "", "?": f"[{value}]", "+": f"{value} ...", "...": f"[{value} ...]"}
    words = f"{', '.join(action.option_strings)} {shapes.get(action.nargs, value)}".strip()
    return f"`{words}`{' (required)' * bool(action.option_strings and action.required)}", meaning


def argument_tables(parser: argparse.ArgumentParser) -> Iterator[str]:
    """Yields a table of the ordinary arguments, and one for each named group of options."""
    positionals, options, *named = parser._action_groups
    groups = [("argument", "", positionals._group_actions + options._group_actions)]
    groups += [(group.title or "", group.description or "", group._group_actions) for group in named]
    for title, description, actions in groups:
        hidden = argparse._HelpAction, argparse._SubParsersAction
        if shown := [each for each in actions if each.help != argparse.SUPPRESS and not isinstance(each, hidden)]:
            yield from [escaped(description)] * bool(description)
            yield table((title, "meaning"), map(argument_row, shown))


def command_section(parser: argparse.ArgumentParser) -> str:
    """Returns a command's description without its examples, its arguments, and its subcommands."""
    paragraphs = [each for each in POINTER.sub("", parser.description or "").split("\n\n") if each[:1].strip()]
    blocks = [f"## {parser.prog}", *map(escaped, paragraphs), *argument_tables(parser)]
    for action, purpose in subcommands(parser):
        blocks += [f"### {action.prog}", escaped(f"{purpose[0].upper()}{purpose[1:]}."), *argument_tables(action)]
    return "\n\n".join(blocks)


def command_parts() -> dict[str, str]:
    """Returns the table of all commands, and a section for each."""
    root = argparse.ArgumentParser(prog="pycoll", color=False)
    commands = root.add_subparsers()
    for name in cli.COMMANDS:
        getattr(cli, name).add_parser(commands)
    found = list(subcommands(root))
    rows = [(f"[`{parser.prog}`](#{parser.prog.replace(' ', '-')})", escaped(purpose)) for parser, purpose in found]
    return {"commands": table(("command", "purpose"), rows)} | {each.prog: command_section(each) for each, _ in found}


def first_sentence(name: str, member: object) -> str:
    """Returns the first sentence of a docstring, without the signature that pybind11 puts before it."""
    text = re.sub(rf"\A{name}\(.*\n+", "", inspect.getdoc(member) or "")
    return escaped(re.split(r"(?<=\.)\s+(?=[A-Z`\"])|\n\n", text)[0])


def member_table(owner: type, instance: str) -> str:
    """Returns a table of all public members of a class."""
    rows = []
    for name, member in inspect.getmembers(owner):
        if not name.startswith("_"):
            is_static = isinstance(inspect.getattr_static(owner, name), staticmethod)
            written = f"{owner.__name__ if is_static else instance}.{name}{'()' * callable(member)}"
            rows.append((f"`{written}`", first_sentence(name, member)))
    return table(("member", "summary"), rows)


def member_parts() -> dict[str, str]:
    """Returns the tables of the API page."""
    return {"Communicator": member_table(pycoll.Communicator, "comm"), "Work": member_table(pycoll.Work, "work")}


def rewritten(page: Path, parts: Mapping[str, str]) -> str:
    """Returns the page with these texts between its marks. Exits unless it has exactly one mark for each."""
    text = page.read_text()
    marked = sorted(found[2] for found in PART.finditer(text))
    if marked != sorted(parts):
        sys.exit(f"{page} has marks for {marked}, wanted {sorted(parts)}")
    return PART.sub(lambda found: f"{found[1]}\n{parts[found[2]]}\n\n{found[3]}", text)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, default=REFERENCE, help="the folder of the two pages")
    parser.add_argument("--check", action="store_true", help="write nothing; show what is stale, and exit with 1")
    args = parser.parse_args()
    is_stale = False
    for page, parts in (args.folder / "commands.md", command_parts()), (args.folder / "api.md", member_parts()):
        old, new = page.read_text(), rewritten(page, parts)
        if old != new and args.check:
            is_stale = True
            print(f"{page} is stale; run tools/write_reference.py")
            print("\n".join(difflib.unified_diff(old.splitlines(), new.splitlines(), n=0, lineterm="")))
        elif old != new:
            page.write_text(new)
    return int(is_stale)


if __name__ == "__main__":
    sys.exit(main())

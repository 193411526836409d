"""The blocks of code in README and docs/, and how a reader follows a page.

A block of Python whose first line is "# NAME.py" is a file to save; any other is a fragment of a program. A block
of sh is typed. A block of text right behind it has lines that must be among what it prints, where "..." is anything.
A comment before a block says that it is run elsewhere, or why not at all: <!-- not run: REASON -->.
<!-- run with: OPTIONS --> adds options to each command, to shorten a measurement. C++ is quoted from compiled sources.
<!-- run on hosts --> is typed on the first of three emulated hosts, which share no disk.
<!-- run by tests/FILE.py --> marks a fragment for which that file provides the framework, the model and the data.
"""

import re
import subprocess
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
FIRST = ROOT / "docs" / "guide" / "start.md"
_BLOCK = re.compile(r"^(?:<!-- (.*) -->\n)?```(.*)\n((?s:.*?))^```\n(?:```text\n((?s:.*?))^```\n)?", re.MULTILINE)


class Block(NamedTuple):
    page: Path
    line: int
    remark: str
    language: str
    code: str
    output: str

    @property
    def file(self) -> str:
        named = re.match(r"# (\w+\.py)\n", self.code)
        return named[1] if named else ""

    def __str__(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}"


def blocks_of(page: Path) -> list[Block]:
    text = page.read_text()
    return [Block(page, text.count("\n", 0, at.start()) + 1, *at.groups("")) for at in _BLOCK.finditer(text)]


def all_blocks() -> list[Block]:
    return [block for page in (ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))) for block in blocks_of(page)]


def code_run_by(file: str) -> str:
    """Returns the fragment that the manual leaves to this file of the tests."""
    (block,) = (each for each in all_blocks() if each.remark == f"run by {Path(file).resolve().relative_to(ROOT)}")
    return block.code


def shell(commands: str) -> list[str]:
    return ["timeout", "400", "bash", "-ec", commands]


def follow(
    blocks: Iterable[Block], folder: Path, env: Mapping[str, str], line: Callable[[str], list[str]] = shell
) -> str:
    """Saves the files and types the commands; all that these print."""
    said = ""
    for block in blocks:
        if block.file:
            (folder / block.file).write_text(block.code)
        elif block.language == "sh":
            done = subprocess.run(
                line(block.code), cwd=folder, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
            )
            assert done.returncode == 0, f"{block}\n{done.stdout}"
            for wanted in block.output.splitlines():
                pattern = ".*".join(map(re.escape, wanted.split("...")))
                assert re.search(pattern, done.stdout), f"{block}: no line {wanted!r} in\n{done.stdout}"
            said += done.stdout
    return said

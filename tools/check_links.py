#!/usr/bin/env python3
"""Checks the manual's links, their #anchors and the files that it names, and the pages that the source names.

    python tools/check_links.py [FOLDER]

Prints one line for each that leads nowhere, and exits with 1 if there is any. Links to other sites are not followed.
"""

import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

PAGES = ("*.md", "docs/**/*.md", "bench/**/*.md", "tests/README.md")
SOURCES = ("_pycoll_startup", "bench", "csrc", "examples", "pycoll")
SOURCE_SUFFIXES = {".py", ".h", ".cc", ".cu", ".sh"}
NAMED_PAGE = re.compile(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?")
FENCE = re.compile(r"^( *)```.*?^\1```", re.MULTILINE | re.DOTALL)
CODE = re.compile(r"`[^`]*`")
LINK = re.compile(r"\]\(([^()\s]+)\)")
HEADING = re.compile(r"^#+ +(.+?) *#*$", re.MULTILINE)
NAMED = re.compile(r"`((?:bench|cmake|csrc|docs|examples|pycoll|tests|tools)/[\w./-]+)`")


def prose(page: Path) -> str:
    """Returns a page's text without its code blocks, whose line ends stay."""
    return FENCE.sub(lambda block: "\n" * block[0].count("\n"), page.read_text())


def anchors(page: Path) -> set[str]:
    """Returns the anchors of a page's headings, as GitHub makes them: a second one of the same name ends with -1."""
    seen: Counter[str] = Counter()
    found = set()
    for title in HEADING.findall(prose(page)):
        shown = re.sub(r"\]\([^)]*\)", "", title)
        name = re.sub(r"[^\w\- ]", "", shown.lower()).replace(" ", "-")
        found.add(f"{name}-{seen[name]}" if seen[name] else name)
        seen[name] += 1
    return found


def link_problems(link: str, source: Path, folder: Path) -> Iterator[str]:
    """Yields what is missing of a link that stands in `source` and is relative to `folder`."""
    path, _, anchor = link.partition("#")
    target = folder / path if path else source
    if not target.exists():
        yield f"there is no {path}"
    elif anchor and anchor not in anchors(target):
        yield f"{target.name} has no heading #{anchor}"


def page_problems(page: Path, root: Path) -> Iterator[tuple[int, str]]:
    """Yields the line number and a message for each link of a page that leads nowhere."""
    for number, line in enumerate(prose(page).splitlines(), 1):
        for name in NAMED.findall(line):
            yield from ((number, problem) for problem in link_problems(name, page, root))
        for link in LINK.findall(CODE.sub("", line)):
            if not re.match(r"[a-z]+:", link):
                yield from ((number, problem) for problem in link_problems(link, page, page.parent))


def source_problems(source: Path, root: Path) -> Iterator[tuple[int, str]]:
    """Yields the line number and a message for each page that a source file names and that does not exist."""
    for number, line in enumerate(source.read_text().splitlines(), 1):
        for name in NAMED_PAGE.findall(line):
            yield from ((number, problem) for problem in link_problems(name, source, root))


def main() -> int:
    root = Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).resolve().parent.parent
    pages = [page for pattern in PAGES for page in sorted(root.glob(pattern))]
    sources = [
        file for folder in SOURCES for file in sorted(root.glob(f"{folder}/**/*")) if file.suffix in SOURCE_SUFFIXES
    ]
    found = [
        f"{file.relative_to(root)}:{number}: {problem}"
        for files, problems in ((pages, page_problems), (sources, source_problems))
        for file in files
        for number, problem in problems(file, root)
    ]
    print("\n".join([*found, f"{len(pages)} pages, {len(found)} links that lead nowhere"]))
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())

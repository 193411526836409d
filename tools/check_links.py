#!/usr/bin/env python3
"""Links of the documentation lead somewhere: files, #anchors, and files of this repository named in `code`.

    python tools/check_links.py [FOLDER]

Prints one line for each that does not, and exits with 1 if there is any. Links to other sites are not followed.
"""

import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

PAGES = ("*.md", "docs/**/*.md", "bench/**/*.md", "tests/README.md")
FENCE = re.compile(r"^( *)```.*?^\1```", re.MULTILINE | re.DOTALL)
CODE = re.compile(r"`[^`]*`")
LINK = re.compile(r"\]\(([^()\s]+)\)")
HEADING = re.compile(r"^#+ +(.+?) *#*$", re.MULTILINE)
NAMED = re.compile(r"`((?:bench|cmake|csrc|docs|examples|pycoll|tests|tools)/[\w./-]+)`")


def prose(page: Path) -> str:
    """Without blocks of code, but for their line ends."""
    return FENCE.sub(lambda block: "\n" * block[0].count("\n"), page.read_text())


def anchors(page: Path) -> set[str]:
    """Of headings, as GitHub makes them: a second one of the same name ends with -1."""
    seen: Counter[str] = Counter()
    found = set()
    for title in HEADING.findall(prose(page)):
        shown = re.sub(r"\]\([^)]*\)", "", title)
        name = re.sub(r"[^\w\- ]", "", shown.lower()).replace(" ", "-")
        found.add(f"{name}-{seen[name]}" if seen[name] else name)
        seen[name] += 1
    return found


def complaints(page: Path, root: Path) -> Iterator[tuple[int, str]]:
    """Line number and sentence of each link that leads nowhere."""
    for number, line in enumerate(prose(page).splitlines(), 1):
        for name in NAMED.findall(line):
            if not (root / name).exists():
                yield number, f"there is no {name}"
        for link in LINK.findall(CODE.sub("", line)):
            if re.match(r"[a-z]+:", link):
                continue
            path, _, anchor = link.partition("#")
            target = page.parent / path if path else page
            if not target.exists():
                yield number, f"there is no {path}"
            elif anchor and anchor not in anchors(target):
                yield number, f"{target.name} has no heading #{anchor}"


def main() -> int:
    root = Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).resolve().parent.parent
    pages = [page for pattern in PAGES for page in sorted(root.glob(pattern))]
    found = [f"{page.relative_to(root)}:{n}: {what}" for page in pages for n, what in complaints(page, root)]
    print("\n".join([*found, f"{len(pages)} pages, {len(found)} links that lead nowhere"]))
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())

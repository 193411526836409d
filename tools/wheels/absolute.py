"""Before a release is built: absolute.py REPOSITORY TAG [FOLDER], where REPOSITORY is its address on the web.

A package index cannot follow links into a checkout. This makes those of README.md absolute, at the tag, and writes the
project's addresses into pyproject.toml.
"""

import re
import sys
from pathlib import Path


def main(repository: str, tag: str, folder: str = ".") -> None:
    project, readme = Path(folder, "pyproject.toml"), Path(folder, "README.md")
    if f'\nversion = "{tag.removeprefix("v")}"' not in project.read_text():
        sys.exit(f"the tag {tag} is not the version of pyproject.toml")

    def absolute(link: re.Match) -> str:
        return f"{link[1]}({repository}/{'raw' if link[1].startswith('!') else 'blob'}/{tag}/{link[2]})"

    readme.write_text(re.sub(r"(!?\[[^\]]*\])\((?![a-z]+:|#)([^)\s]+)\)", absolute, readme.read_text()))
    pages = {"Source": "", "Issues": "/issues"}
    pages |= {"Documentation": f"/blob/{tag}/docs/index.md", "Changelog": f"/blob/{tag}/CHANGELOG.md"}
    urls = "".join(f'{name} = "{repository}{page}"\n' for name, page in pages.items())
    project.write_text(f"{project.read_text()}\n[project.urls]\n{urls}")


if __name__ == "__main__":
    main(*sys.argv[1:])

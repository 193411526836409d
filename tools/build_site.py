"""`make site`: the documentation of this version in out/site/VERSION, and a page that lists all versions there."""

import shutil
import subprocess
import sys
from pathlib import Path

from packaging.version import Version

from pycoll import __version__

ROOT = Path(__file__).resolve().parent.parent
SITE = ROOT / "out" / "site"
PAGE = """<!doctype html><html lang="en"><meta charset="utf-8"><title>pycoll: versions</title>
<body style="font-family: sans-serif; margin: 3em"><h1>pycoll documentation</h1><ul>{}</ul></html>
"""


def main() -> None:
    shutil.rmtree(SITE / __version__, ignore_errors=True)
    sphinx = [sys.executable, "-m", "sphinx", "-q", "-E", "-W", "--keep-going", "-c", "docs", "-d", "build/site"]
    if subprocess.run([*sphinx, ".", SITE / __version__], cwd=ROOT, timeout=900).returncode:
        sys.exit("the site has the faults named above")
    versions = sorted((folder.name for folder in SITE.glob("[0-9]*")), key=Version, reverse=True)
    links = "".join(f'<li><a href="{version}/docs/index.html">{version}</a>' for version in versions)
    (SITE / "index.html").write_text(PAGE.format(links))
    print(f"open out/site/{__version__}/docs/index.html")


if __name__ == "__main__":
    main()

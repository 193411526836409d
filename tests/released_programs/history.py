"""The files of a release, from git."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from released import RELEASES

from . import HERE, ROOT

#: The first release did not run its snippets. It borrows the means from the second.
_BORROWED = ("tests/launch.py", "tests/cases.py", "tests/snippets.py", "tests/workers/fragments.py")


class NoHistory(Exception):
    """The checkout lacks a release's commit."""


def _unpack(release: str, folder: Path, *paths: str) -> None:
    archive = subprocess.run(["git", "-C", ROOT, "archive", release, *paths], capture_output=True, timeout=300)
    if archive.returncode:
        raise NoHistory(
            f"wanted the commit {release} in the history of {ROOT}, and git says {archive.stderr.decode().strip()!r}; "
            "in a shallow clone, run `git fetch --unshallow` first"
        )
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True, timeout=300)


def extract(release: str, folder: Path) -> None:
    """Replaces the folder. The release's own pycoll is put into `product`, where no import finds it."""
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "product").mkdir(parents=True)
    _unpack(release, folder)
    for part in (folder / "pycoll", folder / "csrc", *folder.glob("_pycoll_*")):
        part.rename(folder / "product" / part.name)
    shutil.rmtree(folder / "tests" / "site", ignore_errors=True)  # Today's fork servers run its programs.
    if release == RELEASES[0]:
        _unpack(RELEASES[1], folder, *_BORROWED)
        shutil.copy(HERE / "first_release" / "fragments.py", folder / "tests" / "test_docs.py")
        (folder / "tests" / "forked.py").write_text("from launch import Outcome, run_forked\n")

"""The generated parts of the reference match the source, and the check can fail."""

import shutil
import sys
from pathlib import Path

import pytest
from support.launch import run_command

ROOT = Path(__file__).resolve().parents[2]
REFERENCE = ROOT / "docs" / "reference"
TOOL = [sys.executable, ROOT / "tools" / "write_reference.py"]


@pytest.mark.quick
def test_the_pages_are_current():
    done = run_command([*TOOL, "--check"])
    assert done.returncode == 0, done.stdout + done.stderr


def edited_copy(folder: Path, page: str, old: str, new: str) -> None:
    for name in ("commands.md", "api.md"):
        shutil.copy(REFERENCE / name, folder)
    text = (folder / page).read_text()
    assert old in text
    (folder / page).write_text(text.replace(old, new))


@pytest.mark.parametrize(("page", "entry"), [("commands.md", "`--dry-run`"), ("api.md", "`comm.stats()`")])
def test_a_stale_page_is_reported_and_rewritten(page, entry, tmp_path):
    edited_copy(tmp_path, page, entry, "`stale`")
    done = run_command([*TOOL, "--check", tmp_path])
    assert done.returncode == 1 and f"{page} is stale" in done.stdout and f"+| {entry} |" in done.stdout
    assert run_command([*TOOL, tmp_path]).returncode == 0
    assert (tmp_path / page).read_text() == (REFERENCE / page).read_text()


def test_a_command_without_a_section_is_reported(tmp_path):
    edited_copy(tmp_path, "commands.md", "<!-- tools/write_reference.py writes: pycoll evict -->", "")
    done = run_command([*TOOL, "--check", tmp_path])
    assert done.returncode == 1 and "pycoll evict" in done.stderr

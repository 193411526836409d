"""The links of the documentation lead somewhere, and the check can fail."""

import subprocess
import sys
from pathlib import Path

import pytest
from support.launch import run_command

ROOT = Path(__file__).resolve().parents[2]


def check(folder: Path) -> subprocess.CompletedProcess:
    command = [sys.executable, ROOT / "tools" / "check_links.py", folder]
    return run_command(command)


def test_the_documentation_is_whole():
    done = check(ROOT)
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("[a page](docs/absent.md)", "README.md:3: there is no docs/absent.md"),
        ("![a picture](docs/absent.png)", "README.md:3: there is no docs/absent.png"),
        ("[a part](docs/page.md#absent)", "README.md:3: page.md has no heading #absent"),
        ("[a part](#absent)", "README.md:3: README.md has no heading #absent"),
        ("`bench/results/absent.json`", "README.md:3: there is no bench/results/absent.json"),
        ("[a part](docs/page.md#what-it-is-in-short-1), [here](#title), [elsewhere](https://example.org/absent)", None),
        ("```\n[not a link](absent.md)\n```", None),
    ],
)
def test_what_leads_nowhere_is_named(tmp_path, text, sentence):
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs" / "page.md").write_text("# Page\n\n## What it is, in `short`\n\n## What it is, in short\n")
    (tmp_path / "README.md").write_text(f"# Title\n\n{text}\n")
    done = check(tmp_path)
    assert done.returncode == (1 if sentence else 0), done.stdout
    assert sentence is None or sentence in done.stdout


@pytest.mark.parametrize(
    ("name", "sentence"),
    [
        ("docs/page.md#title", None),
        ("docs/absent.md", "pycoll/module.py:1: there is no docs/absent.md"),
        ("docs/page.md#absent", "pycoll/module.py:1: page.md has no heading #absent"),
    ],
)
def test_a_page_that_the_source_names_must_exist(tmp_path, name, sentence):
    for path, text in {"docs/page.md": "# Title\n", "pycoll/module.py": f'"""See {name}."""\n'}.items():
        (tmp_path / path).parent.mkdir()
        (tmp_path / path).write_text(text)
    done = check(tmp_path)
    assert done.returncode == (1 if sentence else 0), done.stdout
    assert sentence is None or sentence in done.stdout

"""--strict-skips fails a run in which a test or a whole file is skipped for a reason that is not listed."""

import os
import sys
from pathlib import Path

import pytest
from support.launch import run_command

PASSES = "def test_passes(): pass\n"
SKIPS = "def test_skips(): pytest.skip({!r})\n"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "options", "code"),
    [
        (SKIPS.format("no nft"), [], 0),
        (SKIPS.format("needs Open MPI"), ["--strict-skips"], 0),
        (SKIPS.format("no nft"), ["--strict-skips"], 1),
        ("pytest.importorskip('no_such_package')", ["--strict-skips", "-p", "xdist", "-n", "1"], 1),
    ],
    ids=["by default", "listed", "unlisted", "a file in a worker"],
)
def test_unlisted_skips_fail(text, options, code, tmp_path):
    (tmp_path / "test_a.py").write_text(PASSES)
    (tmp_path / "test_b.py").write_text(f"import pytest\n{text}")
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    line = [sys.executable, "-m", "pytest", "-p", "skips", *options]
    done = run_command(line, 120, cwd=tmp_path, env=env)
    assert done.returncode == code and "1 passed, 1 skipped" in done.stdout, done.stdout + done.stderr
    assert ("test_b.py" in done.stdout.partition("FAILED")[2]) == bool(code)

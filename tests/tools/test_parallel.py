"""--jobs collects once, and loses no result."""

import os
import sys
from pathlib import Path

import pytest
from support.launch import run_command

TESTS = """
import os, warnings, pytest
print("imported", file=open("imports", "a"))
def test_fails(): print("said by", __name__); assert 1 + 1 == 3
def test_crashes(): os._exit(0)
def test_skips(): pytest.skip("no nft")
def test_passes(tmp_path): warnings.warn("take care")
"""


def run_files(folder, *options):
    for name in "abc":
        (folder / f"test_{name}.py").write_text(TESTS)
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    line = [sys.executable, "-m", "pytest", "-p", "parallel", "-p", "skips", "--jobs=2", "-rN", *options]
    return run_command(line, cwd=folder, env=env)


def test_every_outcome_is_reported(tmp_path):
    done = run_files(tmp_path)
    assert done.returncode == 1 and "6 failed, 3 passed, 3 skipped, 3 warnings" in done.stdout, done.stdout
    assert done.stdout.count("its worker ended with code 0") == done.stdout.count("said by test_") == 3
    assert (tmp_path / "imports").read_text() == "imported\n" * 3


@pytest.mark.extended
def test_it_stops_at_the_first_failure_and_sees_unlisted_skips(tmp_path):
    assert "stopping after" in run_files(tmp_path, "-x").stdout
    assert run_files(tmp_path, "-k", "skips").returncode == 0
    assert run_files(tmp_path, "-k", "skips", "--strict-skips").returncode == 1

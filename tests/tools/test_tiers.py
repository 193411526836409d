"""CI runs a case of each of the core's test functions, and another system in depth if that has changed."""

import os
import re
import sys
from pathlib import Path

import pytest
from support.launch import check_command, run_command

TESTS = """
import pytest
def test_first(): pass
def test_second(): pass
@pytest.mark.slow
@pytest.mark.parametrize("n", [1, 2])
def test_slow(n): pass
"""


@pytest.fixture
def selected(tmp_path, monkeypatch):
    """Of a repository whose last commit has changed gossip, the tests that a marker expression selects."""
    monkeypatch.chdir(tmp_path)
    git = ["git", "-c", "user.name=test", "-c", "user.email=", "-c", "commit.gpgsign=false"]
    check_command([*git, "init", "-b", "main"])
    for paths in ([f"tests/{name}/test_{name}.py" for name in ("optim", "gossip", "pool")], ["pycoll/gossip/mixer.py"]):
        for path in map(Path, paths):
            path.parent.mkdir(parents=True)
            path.write_text(TESTS)
        check_command([*git, "add", "."])
        check_command([*git, "commit", "-m", "change"])

    def collect(markers):
        env = {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        line = [sys.executable, "-B", "-m", "pytest", "-p", "tiers", "-Wignore", "--co", "-q", "--base=main"]
        done = run_command([*line, "-m", markers], env=os.environ | env)
        found = {" ".join(each) for each in re.findall(r"test_(\w+).py::test_(\S+)", done.stdout)}
        return done.stderr if done.returncode else found

    return collect


def test_what_ci_runs(selected):
    brief = {"optim first", "optim second", "gossip first", "pool first"}
    assert selected("not slow and not extended") == brief
    assert selected("extended") == {"optim slow[1]", "gossip second"}
    assert "pool second" in selected("slow")


def test_a_test_of_the_core_that_ci_would_leave_out_is_refused(selected):
    Path("tests/optim/test_optim.py").write_text(TESTS.replace("mark.slow", "mark.campaign"))
    assert "CI runs no case of test_optim.py::test_slow" in selected("extended")

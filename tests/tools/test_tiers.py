"""`make test` runs new tests. CI adds a case of each function of the core, and the systems that have changed."""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest
from released import RELEASES
from support.launch import check_command, run_command

TESTS = """
import pytest
def test_first(): pass
def test_second(): pass
@pytest.mark.slow
@pytest.mark.parametrize("n", [1, 2])
def test_slow(n): pass
"""
NEW = "def test_new(): pass\nclass TestNew:\n    def test_second(self): pass\n"
MAKE_TEST = "not slow and not extended"
BRIEF = {"optim first", "optim second", "gossip first", "pool first"}


def git(*words):
    check_command(["git", "-c", "user.name=test", "-c", "user.email=", "-c", "commit.gpgsign=false", *words])


def commit():
    git("add", ".")
    git("commit", "--allow-empty", "-m", "change")


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    """Its last commit has changed gossip."""
    monkeypatch.chdir(tmp_path)
    git("init", "-b", "main")
    for paths in ([f"tests/{name}/test_{name}.py" for name in ("optim", "gossip", "pool")], ["pycoll/gossip/mixer.py"]):
        for path in map(Path, paths):
            path.parent.mkdir(parents=True)
            path.write_text(TESTS)
        commit()


def run_pytest(*words):
    env = {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    line = [sys.executable, "-B", "-m", "pytest", "-p", "tiers", "-Wignore", "-q", "--base=main"]
    return run_command([*line, *words], env=os.environ | env)


def selected(markers):
    done = run_pytest("--co", "-m", markers)
    found = {" ".join(each) for each in re.findall(r"test_(\w+).py::(?:test_)?(\S+)", done.stdout)}
    return done.stderr if done.returncode else found


def test_what_ci_runs():
    assert selected(MAKE_TEST) == BRIEF
    assert selected("extended") == {"optim slow[1]", "gossip second"}
    assert "pool second" in selected("slow")


def test_a_test_of_the_core_that_ci_would_leave_out_is_refused():
    Path("tests/optim/test_optim.py").write_text(TESTS.replace("mark.slow", "mark.campaign"))
    assert "CI runs no case of test_optim.py::test_slow" in selected("extended")


@pytest.mark.sweep
@pytest.mark.parametrize(("branch", "commits"), [("main", 2), ("main", 1), ("main", 0), ("topic", 2)])
def test_make_test_runs_new_tests_and_changed_files(branch, commits):
    git("checkout", "-B", branch)
    Path("tests/pool/test_pool.py").write_text(TESTS + NEW)
    Path("tests/pool/test_added.py").write_text(TESTS)
    for _ in range(commits):
        commit()
    new = {"pool new", "pool TestNew::test_second", "added first", "added second"}
    of_changed_file = set() if (branch, commits) == ("main", 2) else {"pool second"}
    assert selected(MAKE_TEST) == BRIEF | new | of_changed_file


def test_a_released_test_is_no_longer_new():
    Path("tests/pool/test_pool.py").write_text(TESTS + NEW)
    commit()
    git("tag", RELEASES[-1])
    commit()
    assert "pool new" in selected(MAKE_TEST) and "Not run" not in run_pytest("-m", "slow").stdout
    git("tag", RELEASES[-2])
    assert selected(MAKE_TEST) == BRIEF


def test_a_moved_test_is_not_new():
    Path("tests/runtime").mkdir()
    git("mv", "tests/pool", "tests/runtime/pool")
    commit()
    assert "pool second" in selected(MAKE_TEST)  # Its file has just changed.
    commit()
    assert selected(MAKE_TEST) == BRIEF


def test_new_tests_that_do_not_run_are_named():
    Path("tests/pool/test_added.py").write_text(TESTS + "def test_skipped(): pytest.skip()")
    Path("tests/pool/check_pool.py").write_text("def test_not_collected(): pass")
    _, summary = run_pytest("-m", MAKE_TEST).stdout.split("Not run: ")
    assert summary.startswith("3 of the 5 new")
    named = re.findall(r"::test_(.*)", summary)
    assert named == ["not_collected", "skipped", "slow"]
    shutil.rmtree(".git")
    assert "Not run: any new tests" in run_pytest("-m", MAKE_TEST).stdout

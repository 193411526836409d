"""`make test` runs a fixed suite, and each stage adds its tests."""

import os
import re
import sys
from pathlib import Path

import pytest
from support.launch import run_command

TESTS = """
import pytest
def test_first(): pass
def test_second(): pass
@pytest.mark.slow
@pytest.mark.parametrize("n", [1, 2])
def test_slow(n): pass
"""
MARKED = "@pytest.mark.extended\ndef test_marked(): pass\n@pytest.mark.gpu\ndef test_gpu(): pass\n"
MAKE_TEST = {"comm first", "comm second", "optim first", "gossip first", "pool first"}


@pytest.fixture(autouse=True)
def checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("comm", "optim", "device", "gossip", "pool"):
        Path("tests", name).mkdir(parents=True)
        Path(f"tests/{name}/test_{name}.py").write_text(TESTS + MARKED * (name == "pool"))


def selected(stages):
    env = {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    line = [sys.executable, "-B", "-m", "pytest", "-p", "tiers", "-Wignore", "-q", "--co", f"--stages={stages}"]
    done = run_command(line, env=os.environ | env)
    found = {" ".join(each) for each in re.findall(r"test_(\w+).py::test_(\S+)", done.stdout)}
    return done.stderr if done.returncode else found


@pytest.mark.parametrize(
    ("stages", "added"),
    [
        ("", set()),
        ("gossip,comm", {"gossip second", "comm slow[1]"}),
        ("pool,mock", {"pool second", "pool marked", "pool gpu", "device first"}),
        ("core", {"comm slow[1]", "optim second", "optim slow[1]", "pool marked"}),
        ("device,mock", {"device first", "device second", "device slow[1]"}),
    ],
)
def test_stages_add_to_the_fixed_suite(stages, added):
    assert selected(stages) == MAKE_TEST | added


def test_a_misspelt_stage_is_refused():
    assert "no stage gosip" in selected("gosip")


def test_a_test_of_the_core_that_ci_would_leave_out_is_refused():
    Path("tests/optim/test_optim.py").write_text(TESTS.replace("mark.slow", "mark.campaign"))
    assert "CI runs no case of test_optim.py::test_slow" in selected("")

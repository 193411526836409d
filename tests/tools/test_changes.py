"""CI chooses its stages by the files that have changed, and all of them where it cannot tell."""

import os
import shutil
from pathlib import Path

import pytest
from changes import ALL_STAGES, SOURCES, changed_files, choose_stages
from support.launch import check_command, run_command

ROOT = Path(__file__).parents[2]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("files", "stages"),
    [
        ("", ""),
        ("pycoll/gossip/mixer.py tests/pool/test_pool.py", "gossip pool systems"),
        ("pycoll/training/gradients/reducer.py", "keras mock optim training/gradients"),
        ("pycoll/cli/run/main.py", "cli mpich"),
        ("csrc/algo/select.cc", "comm cpp sanitizers"),
        ("csrc/device/bounce.cc", "cpp device mock sanitizers"),
        ("csrc/transport/hybrid.cc", "cpp mpich sanitizers transport"),
        ("docs/index.md", "documentation site"),
    ],
)
def test_a_change_selects_what_it_can_break(files, stages):
    assert choose_stages(files.split()) == stages.split()


@pytest.mark.parametrize("file", ["unknown/file.py", "pyproject.toml", "CMakeLists.txt", "tests/support/launch.py"])
def test_an_unknown_path_adds_all_stages(file):
    assert set(choose_stages([file, "tests/pool/test_pool.py"])) == {*ALL_STAGES, "pool"}
    assert set(choose_stages(None)) == set(ALL_STAGES)


@pytest.mark.quick
def test_each_folder_of_tests_is_a_stage():
    folders = {path.parent.relative_to(ROOT / "tests").as_posix() for path in ROOT.glob("tests/**/test_*.py")}
    assert folders == SOURCES.keys() - set(ALL_STAGES)


def git(*words):
    check_command(["git", "-c", "user.name=test", "-c", "user.email=", "-c", "commit.gpgsign=false", *words])


def commit(file):
    Path(file).touch()
    git("add", ".")
    git("commit", "-m", file)


def test_changes_count_since_the_checkout_left_its_base(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert changed_files(tmp_path) is None
    git("init", "-b", "main")
    commit("first")
    git("update-ref", "refs/remotes/origin/main", "HEAD")
    assert changed_files(tmp_path) is None  # a fresh clone
    assert changed_files(tmp_path, "HEAD") == []
    assert changed_files(tmp_path, "missing") is None
    commit("unpushed")
    assert changed_files(tmp_path) == ["unpushed"]
    git("branch", "topic")
    commit("later")
    git("checkout", "topic")
    commit("committed")
    git("mv", "first", "moved")
    Path("untracked").touch()
    assert changed_files(tmp_path) == ["committed", "first", "moved", "untracked"]


@pytest.mark.parametrize(
    ("stages", "further"),
    [
        ("", []),
        ("cpp,sanitizers", ["asan", "tsan"]),
        (",".join(ALL_STAGES), ["keras-test", "wheel-test", "asan", "tsan"]),
    ],
)
def test_ci_runs_only_the_chosen_stages(stages, further, tmp_path):
    for program, text in {
        "bin/make": 'case $* in *ONLY_BUILD*) exit;; esac; echo "$*" >>calls; echo 1 passed',
        ".venv/bin/python": f"echo {stages}",
        "tools/install_test_packages.sh": "",
    }.items():
        (mock := tmp_path / program).parent.mkdir(parents=True)
        mock.write_text(f"#!/bin/sh\n{text}\n")
        mock.chmod(0o755)
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    done = run_command(
        ["bash", tmp_path / ".ci/run"], env=os.environ | {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    )
    calls = (tmp_path / "calls").read_text().splitlines()
    assert done.returncode == 0 and done.stdout.endswith(f"\n{len(calls)} passed, 0 failed, 0 skipped\n"), done
    _, build, lint, test, *rest = calls
    assert (lint, test) == ("lint", f"test STAGES={stages}")
    assert [word for word in " ".join(rest).split() if word.endswith(("-test", "san"))] == further
    assert ("keras" in build.partition("MORE_PACKAGES")[2]) == ("keras-test" in further)

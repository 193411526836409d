"""`make release-checks` goes on after a failed stage, and resumes on the same sources."""

import os
import re
from pathlib import Path

from support.launch import check_command, run_command

SCRIPT = Path(__file__).parents[2] / "tools" / "run_stages.sh"
GIT = ["git", "-c", "user.name=test", "-c", "user.email=", "-c", "commit.gpgsign=false"]


def test_only_stages_that_have_not_passed_on_these_sources_run(tmp_path, monkeypatch):
    def run(**variables):
        env = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")} | variables
        done = run_command([SCRIPT, "build", "a", "b X=1", "c"], env=env)
        table = re.findall(r"^[abc] +\d+  (\w+)", done.stdout, re.MULTILINE)
        assert len(table) == 3 and done.returncode == ("FAILED" in table), done
        return "".join(re.findall(r"ran (\w+)", done.stdout)), table[1]

    monkeypatch.chdir(tmp_path)
    Path("Makefile").write_text('a b c:\n\t@echo ran $@$(X); test $@ != "$(FAILING)"\n')
    Path(".gitignore").write_text("build\n")
    for words in "init", "add .", "commit -m first":
        check_command([*GIT, *words.split()])
    assert run(FAILING="b") == ("ab1c", "FAILED")
    assert run() == ("b1", "passed")
    assert run() == ("", "passed")
    Path("new.py").touch()
    assert run() == ("ab1c", "passed")
    check_command([*GIT, "commit", "--allow-empty", "-m", "second"])
    assert run() == run(PYTEST_ARGS="-k few") == ("ab1c", "passed")

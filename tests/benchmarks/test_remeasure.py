"""Stored results are measured again by their recorded commands."""

import re
import sys

import pytest
from harness import ROOT
from reports import index, remeasure
from run import MODULES


def writing(text, code=0):
    return [sys.executable, "-S", "-c", f"import sys; open(sys.argv[2], 'w').write({text!r}); sys.exit({code})"]


def test_the_make_target_names_only_results_with_a_plain_command():
    names = re.search(r"^SYSTEMS \?=((?:.*\\\n)*.*)", (ROOT / "tools/make/benchmarks.mk").read_text(), re.MULTILINE)[1]
    for name in names.replace("\\", "").split():
        words = remeasure.words_of(name, index.commands())
        assert words[words.index("bench/run.py") + 1] in MODULES
    for name in ("many-hosts", "no-such-result"):
        with pytest.raises(ValueError, match=f"one command in commands.txt, but {name} has"):
            remeasure.words_of(name, index.commands())


def test_a_run_resumes_and_still_reports_what_has_failed(tmp_path, capsys):
    out, stored = tmp_path / "out", tmp_path / "stored"
    stored.mkdir()
    (stored / "silent.json").write_text("old")
    plan = {"good": writing("first"), "slow": writing("first", 1), "silent": ["true"]}
    assert not remeasure.measure(plan, out, stored)
    assert [file.read_text() for file in sorted(stored.iterdir())] == ["first", "old", "first"]
    assert "silent: wrote no result" in capsys.readouterr().out

    assert not remeasure.measure(dict.fromkeys(plan, writing("second")), out, stored)
    assert [file.read_text() for file in sorted(stored.iterdir())] == ["first", "second", "first"]
    assert "slow: exited with 1" in capsys.readouterr().out
    assert remeasure.measure({"good": ["false"]}, out, stored)

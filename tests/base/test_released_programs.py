"""The rules by which `make released-test` chooses and adapts the tests of releases, and judges their results."""

import ast
import sys
import textwrap

import pytest
from released import RELEASES
from released_programs import HERE, history, rewriting, selection
from released_programs.__main__ import report
from released_programs.inside import wording
from released_programs.listing import Listing
from released_programs.sources import Checkout
from support.launch import check_command


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(textwrap.dedent(text))
    return root


def only_test(root, code, **support):
    files = {f"tests/{name}.py": text for name, text in (support | {"test_it": code}).items()}
    checkout = Checkout(write(root, files))
    [test] = checkout.module(root / "tests" / "test_it.py").tests()
    return checkout, test


@pytest.fixture
def names(tmp_path):
    files = {
        "pycoll/__init__.py": "",
        "pycoll/runtime/security/key.py": "def _derive(self): ...",
        "pycoll/codec/__init__.py": "",
    }
    return selection.Names("479b7b6", write(tmp_path / "product", files))


@pytest.mark.parametrize(
    ("code", "is_private"),
    [
        ("import pycoll\ndef test_a(): pycoll.TopK(0.1).ratio, pycoll.codec.encode", False),
        ("from pycoll.runtime.security.key import Key\ndef test_a(): pass", False),
        ("from pycoll.runtime.security.key import Key\ndef test_a(): Key()", True),
        ("from pycoll.runtime.security.key import Key\ndef made(): return Key()\ndef test_a(made): pass", True),
        ("import pycoll\ndef test_a(): pycoll.runtime.security.key.Key()", True),
        ("def test_a(x): x._derive()", True),
        ("def test_a(monkeypatch): monkeypatch.setattr('pycoll.runtime.security.key.Key', 1)", True),
    ],
)
def test_private_names_are_told_from_public_ones(code, is_private, names, tmp_path):
    assert names.are_used_by(only_test(tmp_path, code)[1]) == is_private


def test_a_test_is_repeated_only_with_the_same_support_code(tmp_path):
    code = "from data import wanted\ndef test_a():\n    assert wanted() == 1"
    data = "ONE = 1\ndef wanted(): return ONE\n"
    today, test = only_test(tmp_path / "today", code, data=data)
    later = selection.Later(today, [test])
    assert later.repeats(*only_test(tmp_path / "a", code.replace("test_a", "test_b"), data=f"{data}OTHER = 2"))
    assert not later.repeats(*only_test(tmp_path / "b", code, data=data.replace("1", "2")))
    assert later.repeats(*only_test(tmp_path / "c", code, data=data.replace("1", "2")))


@pytest.mark.parametrize(
    ("claim", "holds"),
    [
        ("'rank 1 has gone' in said", True),
        ("all(words in said for words in ['rank', 'has gone'])", True),
        ("'timed out' in said", False),
        ("'timed out' in str(error)", True),
        ("'Timeout' in str(error)", False),
        ("'has gone' in said and seconds == 1", False),
        ("1 < seconds < 2", True),
        ("10 < seconds < 20", False),
        ("len(said) < 2", False),
    ],
)
def test_only_reworded_texts_and_lateness_are_forgiven(claim, holds, names, monkeypatch):
    monkeypatch.setitem(sys.modules, "wording", wording)
    monkeypatch.setattr(wording, "_pairs", lambda: {"has gone"})
    code = ast.unparse(rewriting.Rewriter(names).visit(ast.parse(f"assert {claim}")))
    assert (
        bool(eval(code.removeprefix("assert "), {"said": "rank 1 is lost", "error": OSError(), "seconds": 5})) == holds
    )


def test_reworded_pairs_come_from_strings_that_are_gone(tmp_path, monkeypatch):
    write(tmp_path, {"old/pycoll/a.py": 'f("timed out", f"{rank} has gone")', "new/pycoll/b.py": 'f("timed out")'})
    monkeypatch.setattr(rewriting, "ROOT", tmp_path / "new")
    assert rewriting.reworded_pairs(tmp_path / "old") == {"has gone"}


@pytest.mark.parametrize(
    ("test", "outcome", "code", "said"),
    [
        ("test_a[1]", "failed", 0, "1 differ as listed"),
        ("test_ab", "failed", 1, "FAILED 479b7b6 tests/test_x.py::test_ab"),
        ("test_a", "passed", 0, "no longer differs: * test_x.py::test_a"),
    ],
)
def test_only_listed_failures_are_accepted(test, outcome, code, said, tmp_path, capsys):
    listing = Listing(write(tmp_path, {"list": "A reason.\n  * test_x.py::test_a\n"}) / "list")
    assert report([("479b7b6", {"test": f"tests/test_x.py::{test}", "outcome": outcome, "text": ""})], listing) == code
    assert said in capsys.readouterr().out


@pytest.mark.parametrize("name", ["differences.txt", "left_out.txt"])
def test_the_lists_name_releases(name):
    assert {pattern.split()[0] for pattern in Listing(HERE / name).reasons} <= {"*", *RELEASES}


def test_a_checkout_without_the_history_is_told_so(tmp_path, monkeypatch):
    check_command(["git", "init", "-q", tmp_path])
    monkeypatch.setattr(history, "ROOT", tmp_path)
    with pytest.raises(history.NoHistory, match="git fetch --unshallow"):
        history.extract(RELEASES[-1], tmp_path / "release")

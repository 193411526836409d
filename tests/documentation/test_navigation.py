"""A reader on a code host finds every page, every public name, and the usual term of each question in questions.txt."""

import ast
import contextlib
import importlib
import inspect
import pkgutil
import re
import textwrap
from pathlib import Path

import pytest
from support.snippets import ROOT

import pycoll

DOCS = ROOT / "docs"
API = DOCS / "reference" / "api.md"
PAGES = set(DOCS.rglob("*.md"))
QUESTIONS = Path(__file__).with_name("questions.txt").read_text().splitlines()[1:]


def linked_from(page: Path) -> set[Path]:
    return {(page.parent / path).resolve() for path in re.findall(r"\]\(([^)#:]+\.md)", page.read_text())}


def test_every_page_is_within_two_links_of_the_readme():
    index = DOCS / "index.md"
    assert index in linked_from(ROOT / "README.md")
    assert PAGES - linked_from(index) == {index}


def test_the_index_links_each_page_once():
    """conf.py builds the site's sidebar from these links."""
    links = re.findall(r"\]\(([^)#:]+\.md)", (DOCS / "index.md").read_text())
    assert sorted(links) == sorted(set(links))


@pytest.mark.parametrize("term", [line.split(" | ")[1] for line in QUESTIONS])
def test_a_search_finds_the_usual_term(term):
    guides = PAGES - {DOCS / "index.md", DOCS / "reference" / "glossary.md"}  # A mention there answers no question.
    assert any(term.lower() in page.read_text().lower() for page in guides)


def test_the_api_page_lists_the_public_names():
    page = API.read_text()
    assert [name for name in dir(pycoll) if not re.search(rf"`(pycoll\.)?{name}\b", page)] == ["__version__"]
    for name in re.findall(r"`(pycoll\.\w+)(?:\(\))?`", page):
        pkgutil.resolve_name(name)
    for module, names in re.findall(r"`(pycoll\.\w+)`: (.*)", page):
        assert set(re.findall(r"(\w+)`", names)) == set(importlib.import_module(module).__all__), module


def test_the_tables_of_calls_match_the_signatures():
    """The calls in the reference's table of shapes, and in the guide's tables for users of other libraries."""
    table = (DOCS / "reference" / "collectives.md").read_text().partition("\n## Arrays")[0]
    shapes = re.findall(r"^\| (`.*?) \|", table, re.MULTILINE)
    calls = re.findall(r"`(\w+\(.*?\))`", " ".join(shapes))
    calls += re.findall(r"`comm\.(\w+\(.*?\))`", (DOCS / "guide" / "collectives.md").read_text())
    assert len(calls) > 30
    for text in calls:
        call = ast.parse(text, mode="eval").body
        signature = inspect.signature(getattr(pycoll.Communicator, call.func.id))
        signature.bind("comm", *call.args, **{keyword.arg: keyword.value for keyword in call.keywords})


def signatures():
    """Those of the top level and of Communicator, without annotations."""
    found = {f"pycoll.{name}": getattr(pycoll, name) for name in dir(pycoll) if name not in ("Communicator", "Work")}
    found |= {f"comm.{name}": call for name, call in inspect.getmembers(pycoll.Communicator) if name[0] != "_"}
    for name, call in found.items():
        if inspect.isclass(call) and issubclass(call, Exception):
            continue
        with contextlib.suppress(TypeError, ValueError):  # Properties and some compiled methods have no signature.
            given = [each for each in inspect.signature(call).parameters.values() if each.name != "self"]
            text = f"{name}{inspect.Signature([each.replace(annotation=each.empty) for each in given])}"
            yield textwrap.fill(re.sub("<class '(.*?)'>", r"\1", text).replace("'", '"'), 110, subsequent_indent="    ")


def test_the_api_page_has_the_signatures():
    pytest.importorskip("torch")
    wanted = "\n".join(signatures())
    assert f"```text\n{wanted}\n```" in API.read_text(), f"{API.relative_to(ROOT)} needs this block:\n{wanted}"

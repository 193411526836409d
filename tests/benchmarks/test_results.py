"""The stored results say where they come from, and the README shows them as they are."""

import json
import re

import pytest
from harness import BENCH
from reports import readme

pytestmark = pytest.mark.quick
FILES = sorted((BENCH / "results").rglob("*.json"))


def test_every_result_names_its_commit_and_processor():
    places = {file.name: json.loads(file.read_text())["environment"] for file in FILES}
    assert not [name for name, place in places.items() if not re.match(r"[0-9a-f]{7}", place.get("commit") or "")]
    assert not [name for name, place in places.items() if place.get("machine") in (None, "x86_64", "aarch64")]


def test_results_are_named_by_subject_and_no_page_only_points_elsewhere():
    assert not [file.name for file in FILES if re.match(r"\d{4}-", file.name) and not file.stem.endswith("-gpu")]
    pages = (BENCH.parent / "docs").rglob("*.md")
    assert not [page.name for page in pages if re.search(r"^#+ Moved", page.read_text(), re.MULTILINE)]


def test_no_result_is_older_than_release_0_5():
    times = {file.name: json.loads(file.read_text())["environment"]["time"] for file in FILES}
    assert not [name for name, time in times.items() if time < "2027"]


def test_the_pages_have_the_stored_results_of_clean_commits():
    for (page, name), text in readme.tables().items():
        assert readme.marked(name).search(page.read_text())[0] == text
    places = [json.loads(file.read_text())["environment"] for file in readme.RESULTS.glob("*.json")]
    assert [place["changed"] for place in places] == [False] * len(readme.RUNS)


def test_the_sentences_of_the_readme_have_the_stored_results():
    _, small = readme.break_evens()
    slowest, slow = (small / readme.finetuning("small-batch").gain("auto", rate) for rate in ("20mbit", "100mbit"))
    text = readme.README.read_text()
    assert f"{100 * (slow - 1):.0f} % longer at 100 Mbit/s, and {100 * (slowest - 1):.0f} % longer at 20 Mbit/s" in text
    own, gloo, alone = (readme.finetuning().seconds(method, "100mbit") for method in ("auto", "gloo", "alone"))
    assert f"{own:,.0f} s, compared with {gloo:,.0f} s over Gloo" in text and f"machine needs {alone:,.0f} s" in text
    losses = readme.two_bit_losses()
    assert f"up to {max(losses.values()):.1f} % above uncompressed training on {len(losses)} small tasks" in text


def test_the_training_page_has_the_stored_break_even_gains():
    found = re.findall(r"break even at (?:a gain of )?(\d\.\d+)", readme.TRAINING_PAGE.read_text())
    assert found == [f"{gain:.2f}" for gain in readme.break_evens()]

"""The stored results say where they come from, and the README shows them as they are."""

import json
import re

import pytest
from harness import BENCH
from reports import readme
from training.suite import pace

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
    times = readme.paces().times("transformer/2")
    hook, alone = (times[name] / times[pace.OWN] for name in (pace.HOOK, pace.ALONE))
    assert f"{hook:.0f} times as fast as torch's best hook, and {alone:.1f} times as fast as one machine" in text
    losses = readme.two_bit_losses()
    assert f"up to {max(losses.values()):.1f} % above uncompressed training on {len(losses)} small tasks" in text


def test_the_training_page_has_the_stored_break_even_gains():
    found = re.findall(r"break even at (?:a gain of )?(\d\.\d+)", readme.TRAINING_PAGE.read_text())
    assert found == [f"{gain:.2f}" for gain in readme.break_evens()]

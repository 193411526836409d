"""The stored results say where they come from, and the README shows them as they are."""

import json
import re

import pytest
import readme
from harness import BENCH

pytestmark = pytest.mark.quick
FILES = sorted((BENCH / "results").rglob("*.json"))


def test_every_result_names_its_commit_and_processor():
    places = {file.name: json.loads(file.read_text())["environment"] for file in FILES}
    assert not [name for name, place in places.items() if not re.match(r"[0-9a-f]{7}", place.get("commit") or "")]
    assert not [name for name, place in places.items() if place.get("machine") in (None, "x86_64", "aarch64")]


def test_the_pages_have_the_stored_results_of_clean_commits():
    for (page, name), text in readme.tables().items():
        assert readme.marked(name).search(page.read_text())[0] == text
    places = [json.loads(file.read_text())["environment"] for file in readme.RESULTS.glob("*.json")]
    assert [place["changed"] for place in places] == [False] * len(readme.RUNS)

"""Every name, argument, key, option and setting of every release is still there."""

import json

import pytest
from released import RELEASES, folders_with, surface

import pycoll

PLAIN, KEYWORD = "POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY"
OPTION = {"default": None, "nargs": None, "required": False, "choices": None}


@pytest.mark.parametrize("part", surface.PARTS)
@pytest.mark.parametrize("release", folders_with("surface.json"), ids=lambda folder: folder.name)
@pytest.mark.extended
def test_nothing_is_gone_or_changed(release, part):
    released = json.loads((release / "surface.json").read_text())[part]
    assert released and surface.changes(part, released) == []


def test_the_first_releases_are_held():
    assert (
        {"4613572", "bdd8254", "479b7b6", "3fc34d1", "e1402a0", "3037211", "f6b2a94", "b149c74"}
        <= set(RELEASES)
        == {folder.name for folder in folders_with("surface.json")}
    )


def test_the_surface_of_today_can_be_stored_and_checked():
    stored = json.loads(surface.as_text(surface.today()))
    assert {f"pycoll.{name}" for name in pycoll.__all__} <= set(stored["names"])
    assert [change for part, entries in stored.items() for change in surface.changes(part, entries)] == []


@pytest.mark.parametrize(
    ("part", "released", "said"),
    [
        ("names", {"pycoll.Int3": None}, "pycoll.Int3 is gone"),
        ("names", {"pycoll.cluster": None}, "pycoll.cluster is gone"),
        ("names", {"pycoll.ParameterServer.speed": None}, "speed is gone"),
        ("names", {"pycoll.Communicator.rank": [["of", PLAIN, None]]}, "cannot be called"),
        ("names", {"pycoll.Sign": [["width", KEYWORD, "1"]]}, "width= is gone"),
        ("names", {"pycoll.Sign": [["block", PLAIN, "64"]]}, "block= was 64, and is 256"),
        ("names", {"pycoll.Sign": [["more", "VAR_KEYWORD", None]]}, "*more is gone"),
        ("names", {"pycoll.Fp8": [["block", PLAIN, "128"]]}, "were (block), and are (format, block)"),
        ("names", {"pycoll.Warmup": [["ratio", PLAIN, None]]}, "steps= is new and required"),
        ("names", {"pycoll.Work.wait": [["seconds", KEYWORD, "None"]]}, "seconds= is gone"),
        ("homes", ["pycoll.codecs.TopK"], "pycoll.codecs.TopK is gone"),
        ("stats", {"DiLoCo": ["fragments[].age"]}, "DiLoCo lack fragments[].age"),
        ("options", {"pycoll run --fast": OPTION}, "--fast is gone"),
        ("options", {"pycoll run --dry-run": OPTION | {"default": "False"}}, "nargs was None, and is 0"),
        ("settings", ["PYCOLL_FAST"], "PYCOLL_FAST is gone"),
        ("make", ["coffee"], "make coffee is gone"),
    ],
)
def test_a_break_is_found(part, released, said):
    [change] = surface.changes(part, released)
    assert said in change

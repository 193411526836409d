"""The cases that share a start of ranks each have a deadline."""

import pytest
from support import launch
from support.starts import Start


def test_only_a_finished_case_renews_the_deadline(tmp_path, monkeypatch):
    now, output = 0, tmp_path / "output"
    output.touch()
    monkeypatch.setattr(launch.Deadline, "clock", staticmethod(lambda: now))
    deadline, passed = launch.Deadline(10, " ok\n", output), []
    for now, text in (8, "0 a ok\n"), (16, "0 a ok\n0 b ok\n"), (24, "0 a ok\n0 b ok\nnoise"), (27, ""):  # noqa: B007
        output.write_text(text or output.read_text())
        passed.append(deadline.has_passed())
    assert passed == [False, False, False, True]


def test_the_case_that_hangs_fails_and_later_ones_are_skipped():
    start = Start("fork", 2, "collectives")
    first, second, third, *_ = start.cases()
    start.ended = False, f"0 {first} ok\n1 {first} ok\n0 {second} ok\n"
    start.check(first)
    with pytest.raises(pytest.fail.Exception):
        start.check(second)
    with pytest.raises(pytest.skip.Exception, match=second):
        start.check(third)

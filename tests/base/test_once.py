"""once(), by which pycoll makes each of its patches."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.launch import run_group
from support.waiting import DEADLINE

from pycoll.base.threads import once


def test_a_thread_waits_for_the_call_of_another_and_a_fork_does_not():
    inside, may_end, calls = threading.Event(), threading.Event(), []

    @once
    def patch():
        calls.append(None)
        if len(calls) == 1:
            inside.set()
            may_end.wait(2 * DEADLINE)

    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(patch)
        assert inside.wait(DEADLINE)
        second = pool.submit(patch)
        try:
            run_group(1, lambda _: patch())
            assert not second.done()
        finally:
            may_end.set()
    assert (first.result(), second.result(), len(calls)) == (None, None, 1)


def test_a_call_is_repeated_only_if_it_has_failed_or_had_other_arguments():
    calls = []

    @once
    def patch(name):
        calls.append(name)
        if len(calls) == 1:
            raise LookupError

    with pytest.raises(LookupError):
        patch("a")
    for name in "aaba":
        patch(name)
    assert calls == ["a", "a", "b"]

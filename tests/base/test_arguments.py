"""Checks of arguments: what they take, and the one sentence that they raise."""

import math

import numpy as np
import pytest

from pycoll.base.arguments import check_flag, check_name, check_number, check_whole
from pycoll.errors import InvalidArgument


def test_what_is_right_comes_back_as_python_has_it():
    assert type(check_whole("f", "n", np.int64(3), 0, 3)) is int
    assert type(check_number("f", "x", np.float32(0.5), above=0, most=1)) is float
    assert check_number("f", "x", math.inf, least=0) == math.inf
    assert check_name("f", "mode", "b", ("a", "b")) == "b"
    assert check_flag("f", "flag", False) is False


@pytest.mark.parametrize(
    ("sentence", "call"),
    [
        ("f: n is 0, wanted a whole number of at least 1", lambda: check_whole("f", "n", 0, 1)),
        ("f: n is 5, wanted a whole number from 1 to 4", lambda: check_whole("f", "n", 5, 1, 4)),
        ("f: n is True, wanted a whole number of at least 0", lambda: check_whole("f", "n", True, 0)),
        ("f: n is 2.0, wanted a whole number of at least 0", lambda: check_whole("f", "n", 2.0, 0)),
        ("f: x is nan, wanted a number", lambda: check_number("f", "x", math.nan)),
        ("f: x is '1', wanted a number of at least 0", lambda: check_number("f", "x", "1", least=0)),
        (
            "f: on rank 2 x is 1, wanted a number of at least 0 and below 1",
            lambda: check_number("f", "x", 1, least=0, below=1, rank=2),
        ),
        ("f: x is 2, wanted a number above 0 and at most 1", lambda: check_number("f", "x", 2, above=0, most=1)),
        ("f: mode is 'c', wanted a, b or d", lambda: check_name("f", "mode", "c", ("a", "b", "d"))),
        ("f: mode is ['a'], wanted a", lambda: check_name("f", "mode", ["a"], ("a",))),
        ("f: flag is 1, wanted True or False", lambda: check_flag("f", "flag", 1)),
    ],
)
def test_what_is_wrong_is_said(sentence, call):
    with pytest.raises(InvalidArgument) as raised:
        call()
    assert str(raised.value) == sentence

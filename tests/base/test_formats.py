"""Versions of stored data, and pickles of codecs."""

import copy
import io
import pickle
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from released import folders_with
from released.workloads import CODECS, OBJECTS, numbers

import pycoll
from pycoll.base.formats import PICKLE_VERSION, check_version

VERSIONED = CODECS | {name: OBJECTS[name] for name in ("powersgd", "warmup", "compression")}
VERSIONED |= {"shared": pycoll.SharedScale(8), "scheduled": pycoll.TopK(pycoll.Warmup(0.01, 3))}


class Written:
    """Pickles as an object of this class with this state does."""

    def __init__(self, cls, state):
        self.cls, self.state = cls, state

    def __reduce__(self):
        return object.__new__, (self.cls,), self.state


@dataclass(frozen=True)
class Labelled(pycoll.Int8):
    label: str = ""


class Custom(pycoll.codec.Codec):
    def __init__(self, level):
        self.level = level


def test_every_version_up_to_the_newest_is_read():
    assert [check_version("load", "a.pt", version, 3) for version in (1, 2, 3)] == [1, 2, 3]
    with pytest.raises(pycoll.InvalidArgument, match=r"load: on rank 1 a\.pt has version 4 .* up to version 3"):
        check_version("load", "a.pt", 4, 3, rank=1)
    for got in (0, -1, "1", 1.0, True, None):
        with pytest.raises(pycoll.InvalidArgument, match=r"load: a\.pt is damaged: its version is"):
            check_version("load", "a.pt", got, 3)


@pytest.mark.parametrize("name", VERSIONED)
def test_a_pickle_has_a_version_that_is_read(name):
    value = VERSIONED[name]
    for back in (pickle.loads(pickle.dumps(value, 0)), pickle.loads(pickle.dumps(value)), copy.deepcopy(value)):
        assert back == value
        if name in CODECS:
            assert np.array_equal(*(pycoll.codec.encode(numbers(300, 1), codec) for codec in (back, value)))
    newer = pickle.dumps(Written(type(value), value.__getstate__() | {"__version__": PICKLE_VERSION + 1}))
    with pytest.raises(
        pycoll.InvalidArgument, match=f"pickled {type(value).__name__} has version {PICKLE_VERSION + 1}"
    ):
        pickle.loads(newer)


@pytest.mark.parametrize(
    ("cls", "state", "cause"),
    [
        (pycoll.Int8, {"__version__": "3"}, "its version is '3'"),
        (pycoll.Int8, {"__version__": 3, "blocks": 64}, "no field 'blocks'"),
        (pycoll.Sign, {"__version__": 3, "block": -1}, "block is -1"),
        (pycoll.Warmup, {"ratio": 0.1}, "'steps' is missing"),
        (pycoll.Warmup, {"ratio": "much", "steps": 1}, "not supported"),
        (pycoll.Compression, [1], "its state is a list"),
    ],
)
def test_a_damaged_pickle_is_refused(cls, state, cause):
    with pytest.raises(pycoll.InvalidArgument, match=f"the pickled {cls.__name__} is damaged: .*{cause}"):
        pickle.loads(pickle.dumps(Written(cls, state)))


def test_subclasses_of_users_are_pickled_whole():
    labelled, custom = pickle.loads(pickle.dumps([Labelled(64, label="mine"), Custom(7)]))
    assert labelled == Labelled(64, label="mine") and labelled.core and custom.level == 7


def test_torch_needs_to_trust_the_classes_only():
    value, file = pycoll.Compression(pycoll.TopK(pycoll.Warmup(0.01, 3)), intra_node=True), io.BytesIO()
    torch.save(value, file)
    with torch.serialization.safe_globals([pycoll.Compression, pycoll.TopK, pycoll.Warmup]):
        assert torch.load(io.BytesIO(file.getvalue()), weights_only=True) == value


def test_the_version_of_today_has_a_sample():
    today = pickle.dumps(CODECS["int8"], 4)
    samples = [pickle.loads((folder / "pickles.pickle").read_bytes()) for folder in folders_with("pickles.pickle")]
    assert today in [sample.get("int8") for sample in samples], "store one: see docs/internals/testing.md"

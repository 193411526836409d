"""A wrong argument on one rank is raised on all of them, with one sentence, at once; and so is a difference."""

import re

import numpy as np
import pytest

import pycoll
from pycoll import loopback
from pycoll.runtime.messages.agreement import agreement
from pycoll.runtime.messages.fingerprint import fingerprint


def raised(size, call):
    """What each rank's call(comm) raises; the communicator works afterwards."""

    def attempt(comm):
        try:
            call(comm)
        except Exception as error:
            comm.barrier()
            return error
        comm.barrier()
        return None

    return loopback.run(size, attempt, timeout=20)


def refuse(comm, error, *ranks):
    with agreement(comm, "Thing") as facts:
        if comm.rank in ranks:
            raise error
        facts["size"] = 3


def test_all_is_well():
    def agree(comm):
        before = comm.stats()["operations"]
        with agreement(comm, "Thing") as facts:
            facts["size"] = 3
        return comm.stats()["operations"] - before

    assert loopback.run(3, agree) == [1, 1, 1]
    assert loopback.run(1, agree) == [0]


@pytest.mark.parametrize("kind", [pycoll.InvalidArgument, pycoll.MismatchError])
def test_what_one_rank_refuses_is_raised_on_all(kind):
    errors = raised(3, lambda comm: refuse(comm, kind("Thing: size is 0"), 1))
    assert {(type(error), str(error)) for error in errors} == {(kind, "Thing: size is 0 (on rank 1)")}


def test_a_sentence_names_the_rank_once():
    errors = raised(3, lambda comm: refuse(comm, pycoll.InvalidArgument("Thing: rank 1 got 0"), 1))
    assert {str(error) for error in errors} == {"Thing: rank 1 got 0"}
    errors = raised(3, lambda comm: refuse(comm, pycoll.InvalidArgument("Thing: size is 0"), 0, 1, 2))
    assert {str(error) for error in errors} == {"Thing: size is 0"}


def test_several_ranks_refuse_with_the_sentence_of_the_lowest():
    errors = raised(3, lambda comm: refuse(comm, pycoll.InvalidArgument(f"Thing: rank {comm.rank} got 0"), 1, 2))
    assert {str(error) for error in errors} == {"Thing: rank 1 got 0"}


def test_an_exception_of_others_stays_on_its_rank():
    errors = raised(3, lambda comm: refuse(comm, KeyError("that"), 1))
    assert isinstance(errors[1], KeyError)
    for error in errors[::2]:
        assert (type(error), str(error)) == (pycoll.Error, "Thing: rank 1 failed: KeyError: 'that'")


def test_one_rank_raises_its_own():
    (error,) = raised(1, lambda comm: refuse(comm, KeyError("that"), 0))
    assert isinstance(error, KeyError)


def state(comm, subject, facts):
    with agreement(comm, subject) as shared:
        shared.update(facts)


@pytest.mark.parametrize(
    ("sentence", "call"),
    [
        ("Thing: size is 1 on rank 2, but 0 on rank 0", lambda comm: state(comm, "Thing", {"size": comm.rank // 2})),
        ("rank 1 called B, but rank 0 A", lambda comm: state(comm, "ABC"[comm.rank], {})),
        ("Thing: b, 2 on rank 1, does not exist on rank 0", lambda comm: state(comm, "Thing", [("b", 2)] * comm.rank)),
        ("Thing: rank 1 has b, 2, where rank 0 has a, 2", lambda comm: state(comm, "Thing", {"ab"[comm.rank > 0]: 2})),
    ],
)  # fmt: skip
def test_a_difference_is_raised_on_all(sentence, call):
    assert {(type(error), str(error)) for error in raised(3, call)} == {(pycoll.MismatchError, sentence)}


def test_ranks_have_the_names_that_the_world_gives_them():
    def call(comm):
        part = comm.split(0 if comm.rank else None)
        if part:
            state(part, "Thing", {"size": part.rank})

    assert [str(error) for error in raised(3, call)] == ["None", *["Thing: size is 1 on rank 2, but 0 on rank 1"] * 2]


def test_what_interrupts_a_rank_is_not_swallowed():
    def interrupt(comm):
        with pytest.raises(KeyboardInterrupt if comm.rank == 1 else pycoll.PeerFailed), agreement(comm, "Thing"):
            if comm.rank == 1:
                raise KeyboardInterrupt
        comm.close()

    loopback.run(3, interrupt, timeout=20)


class Plain:
    def __init__(self):
        self.names, self.itself = {"b", "a"}, self


def test_fingerprints_have_no_addresses():
    assert fingerprint(Plain()) == "Plain(names={'a', 'b'}, itself=...)"
    assert fingerprint([Plain, max, 1.5, "a"]) == "[Plain, max, 1.5, 'a']"
    assert fingerprint(np.float32(2)) == "2.0"
    assert fingerprint(np.ones((1, 2), np.int16)) == "int16[1, 2] [[1, 1]]"


def test_many_numbers_have_a_hash():
    numbers = np.arange(20.0).reshape(4, 5)
    assert re.fullmatch(r"float64\[4, 5\] numbers with hash [0-9a-f]{12}", fingerprint(numbers))
    assert fingerprint(numbers) == fingerprint(np.asfortranarray(numbers)) != fingerprint(-numbers)
    torch = pytest.importorskip("torch")
    assert fingerprint(torch.from_numpy(numbers)) == fingerprint(numbers)
    halves = torch.ones(20, dtype=torch.bfloat16, requires_grad=True)
    assert fingerprint(halves) != fingerprint(halves * 2)

"""What the ranks of one host tell each other before MPI has started."""

import secrets

import pytest

from pycoll.runtime.bootstrap.arrivals import Arrivals


@pytest.mark.parametrize("folder", ["/tmp", "/scratch" * 30], ids=["short", "long"])
def test_several_ranks_give_up_on_the_same_rank(folder):
    job = f"{folder}/{secrets.token_hex(8)}"
    first, second, third = (Arrivals(rank, 4, 4, job) for rank in range(3))
    assert first.missing() == "rank 3" and third.given_up() == ""
    for arrivals in (first, second, first):
        arrivals.give_up("rank 3")
    assert third.given_up() == "rank 3" and third.present() == {0, 1, 2}

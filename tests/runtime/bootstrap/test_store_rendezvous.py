"""Ranks that meet at a store in which others have been before them: threads, each with a rank's part."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from support.waiting import until

dist = pytest.importorskip("torch.distributed")

from pycoll import MismatchError, Timeout  # noqa: E402
from pycoll.runtime.bootstrap import store_rendezvous  # noqa: E402
from pycoll.runtime.bootstrap.store_rendezvous import StoreRendezvous  # noqa: E402

SIZE = 3


def gather(store, size, word, timeout=20.0):
    """What each rank has gathered in three rounds, and the sessions."""

    def rank_gathers(rank):
        rendezvous = StoreRendezvous(store, rank, size, timeout)
        return [rendezvous.allgather(f"{word} {rank} {i}".encode()) for i in range(3)], rendezvous.session

    with ThreadPoolExecutor(size) as threads:
        return list(zip(*threads.map(rank_gathers, range(size)), strict=True))


@pytest.mark.quick
def test_a_store_that_has_seen_them_before():
    """As after a restart by torchrun, which keeps its store: the first time in vain, then with others, then again."""
    store = dist.HashStore()
    with ThreadPoolExecutor(2) as two:
        # Rank 1 would wait for longer, but is told.
        ranks = [StoreRendezvous(store, rank, SIZE, timeout) for rank, timeout in ((0, 0.3), (1, 20))]
        for waiting in [two.submit(rank.allgather, b"old") for rank in ranks]:
            with pytest.raises(Timeout, match=r"rank 2 did not arrive within"):
                waiting.result()
    sessions = set()
    for size in (SIZE, 2, SIZE):
        gathered, session = gather(store, size, f"new {size}")
        assert gathered == ([[f"new {size} {rank} {i}".encode() for rank in range(size)] for i in range(3)],) * size
        assert len(set(session)) == 1
        sessions.add(session[0])
    assert len(sessions) == 3


def test_the_dead_are_answered_in_vain():
    """A rank has said hello and died; rank 0 comes, and only then who takes the dead one's place."""
    store = dist.HashStore()
    store.set("hello/1", "dead")
    first, second = (StoreRendezvous(store, rank, 2, 20) for rank in range(2))
    with ThreadPoolExecutor(2) as two:
        waiting = two.submit(first.allgather, b"0")
        store.wait(["answer/dead"])
        assert two.submit(second.allgather, b"1").result() == waiting.result() == [b"0", b"1"]


def test_who_is_missing_has_the_number_that_the_world_knows():
    rank = StoreRendezvous(dist.HashStore(), 0, 2, 0.2, world_ranks=[4, 7])
    with pytest.raises(Timeout, match=r"^init: rank 7 did not arrive within 0.2 s$"):
        rank.allgather(b"")


def test_who_waits_in_vain_may_be_told():
    def look():
        raise MismatchError("they come to another group")

    with pytest.raises(MismatchError, match=r"^they come to another group$"):
        StoreRendezvous(dist.HashStore(), 1, 2, 60, check_peers=look).allgather(b"")


class Counting:
    """A store that notes the keys which one rank reads."""

    def __init__(self, store):
        self.set, self.add, self._store, self.read, self.checked = store.set, store.add, store, [], set()

    def get(self, key):
        self.read.append(key)
        return self._store.get(key)

    def check(self, keys):
        self.checked.update(keys)
        return self._store.check(keys)


def test_many_ranks_read_a_few_keys_each(monkeypatch):
    monkeypatch.setattr(store_rendezvous, "DEGREE", 3)
    monkeypatch.setattr(store_rendezvous, "_WARNING_INTERVAL", 60)  # Naming who is late takes more keys.
    store, size = dist.HashStore(), 30
    for word in ("first", "second"):  # The second group finds the hellos of the first.
        views = [Counting(store) for _ in range(size)]

        def rank_gathers(rank, word=word, views=views):
            rendezvous = StoreRendezvous(views[rank], rank, size, 60)
            return [rendezvous.allgather(f"{word} {rank} {i}".encode()) for i in range(2)]

        with ThreadPoolExecutor(size) as threads:
            gathered = list(threads.map(rank_gathers, range(size)))
        assert gathered == [[[f"{word} {rank} {i}".encode() for rank in range(size)] for i in range(2)]] * size
        assert max(len(view.checked) for view in views) <= 16
        assert max(sum(not key.startswith("hello/") for key in view.read) for view in views) <= 1 + 2 * 4


def test_who_is_missing_among_many_is_named_by_those_above_and_below(monkeypatch):
    monkeypatch.setattr(store_rendezvous, "DEGREE", 2)
    store = dist.HashStore()
    ranks = {rank: StoreRendezvous(store, rank, 20, 60) for rank in range(20) if rank != 3}
    with ThreadPoolExecutor(20) as threads:
        waiting = [threads.submit(rank.allgather, b"") for rank in ranks.values()]
        below = (7, 8, 15, 16, 17, 18)
        store.wait([f"hello/{rank}" for rank in below])
        until(lambda: ranks[0].session)
        store.wait([f"{ranks[0].session}/0/subtree/{rank}" for rank in (2, 4)])
        for rank in (0, *below):
            ranks[rank]._timeout = 0
        assert all(str(each.exception()).startswith("init: rank 3 did not arrive within") for each in waiting)


@pytest.mark.parametrize("fails", [False, True])
def test_rank_0_waits_for_the_readers_of_only_the_last_round_of_a_series(fails):
    store = dist.HashStore()
    views = [Counting(store), Counting(store)]

    def rank_gathers(rank):
        rendezvous = StoreRendezvous(views[rank], rank, 2, 60)
        with pytest.raises(MismatchError) if fails else nullcontext(), rendezvous.series():
            for _ in range(3):
                assert rendezvous.allgather(b"%d" % rank) == [b"0", b"1"]
            if fails:
                raise MismatchError("all find it in the last round")
        assert store.check([f"{rendezvous.session}/2/read/1"])

    with ThreadPoolExecutor(2) as two:
        list(two.map(rank_gathers, range(2)))
    assert [key.partition("/")[2] for key in views[0].checked if "read" in key] == ["2/read/1"]
    assert len(views[1].read) == 1 + 3  # The session, and the other rank's bytes.

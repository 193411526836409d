"""More than 16 ranks meet by a tree. Most of them are threads here, and the tree is deep, with two children a rank."""

import os
import resource
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from support.secure_jobs import SECRET, ends, well
from support.waiting import DEADLINE, until

import pycoll
from pycoll.runtime.bootstrap import command_line, placement, tcp_rendezvous, tree
from pycoll.runtime.bootstrap.placement import Offer, Placement
from pycoll.runtime.bootstrap.rendezvous import listed
from pycoll.runtime.bootstrap.tcp_rendezvous import TcpRendezvous
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.environment.job import Job
from pycoll.runtime.security.key import Key

SIZE = 20
ALL = [b"%d" % rank for rank in range(SIZE)]


def twice(meeting: TcpRendezvous) -> list[list[bytes]]:
    return [meeting.allgather(b"%d" % meeting.rank) for _ in range(2)]


class Ranks:
    def __init__(self, monkeypatch: pytest.MonkeyPatch, threads: ThreadPoolExecutor) -> None:
        self.port, self._threads, self._own = free_port(), threads, threading.local()
        self.meetings: dict[tuple[str, int], TcpRendezvous] = {}
        monkeypatch.setattr(placement, "DEGREE", 2)
        monkeypatch.setattr(tree, "_REPORT_INTERVAL", 0.02)
        monkeypatch.setattr(command_line, "own", lambda: self._own.command)

    def start(self, ranks: Iterable[int], body: Callable[..., Any] = twice, command: str = "a") -> list[Future[Any]]:
        def be(rank: int) -> Any:
            self._own.command = command
            job = Job(rank, SIZE, "127.0.0.1", self.port, "RANK")
            with closing(TcpRendezvous(job, DEADLINE, Key("ours", "given"))) as meeting:
                self.meetings[command, rank] = meeting
                return body(meeting)

        return [self._threads.submit(be, rank) for rank in ranks]

    def await_placed(self, count: int) -> TcpRendezvous:
        """Returns rank 0."""
        root = until(lambda: self.meetings.get(("a", 0)))
        until(lambda: len(root._placement.registered) == count and not root._placement.moving)
        return root

    def deepest(self) -> int:
        """One of the last that were placed."""
        return list(self.meetings["a", 0]._placement.registered.values())[-1].rank


@pytest.fixture
def ranks(monkeypatch: pytest.MonkeyPatch) -> Iterator[Ranks]:
    with ThreadPoolExecutor(2 * SIZE) as threads:
        yield Ranks(monkeypatch, threads)


def sentences(started: list[Future[Any]]) -> set[str]:
    return {str(each.exception()) for each in started}


@pytest.mark.quick
def test_no_rank_keeps_more_than_a_few_connections(ranks: Ranks) -> None:
    assert [each.result() for each in ranks.start(range(SIZE))] == [[ALL, ALL]] * SIZE
    assert max(len(meeting._tree.children) for meeting in ranks.meetings.values()) == 2


def test_one_rank_of_each_node_has_its_parent_elsewhere() -> None:
    places, crossing, children = Placement("0"), [], [0] * 1024
    for rank in range(1, 1024):
        caller = type("Caller", (), {"rank": rank})
        parent = places.place(caller, Offer(str(rank % 64), "address", str(rank), True), is_sure=True)
        children[above := parent.rank if parent else 0] += 1
        crossing += [rank] * (above % 64 != rank % 64)
    assert crossing == list(range(1, 64)) and max(children) == 2 * placement.DEGREE


def test_children_of_ranks_that_cannot_be_called_stay_with_rank_0(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch
) -> None:
    offer = tree.Tree.offer

    def closed_offer(self: tree.Tree, *given: Any) -> Offer:
        made = offer(self, *given)
        if self._job.rank < SIZE // 2:
            self._listener.stop_listening()
        return made

    monkeypatch.setattr(tree.Tree, "offer", closed_offer)
    started = ranks.start(range(SIZE // 2))
    root = ranks.await_placed(SIZE // 2 - 1)
    assert [each.result() for each in started + ranks.start(range(SIZE // 2, SIZE))] == [[ALL, ALL]] * SIZE
    assert len(root._tree.children) >= SIZE // 2 - 1


def test_all_hear_who_has_not_come(ranks: Ranks) -> None:
    started = ranks.start(rank for rank in range(SIZE) if rank not in (5, 17))
    ranks.await_placed(SIZE - 3)._timeout = 0
    assert sentences(started) == {"init: rank 5, 17 did not arrive within 0 s"}


@pytest.mark.parametrize("where", ["leaf", "inside"])
def test_all_hear_who_has_ended_while_others_come(ranks: Ranks, where: str) -> None:
    started = ranks.start(range(SIZE - 1))
    placed = list(ranks.await_placed(SIZE - 2)._placement.registered.values())
    gone = placed[-1 if where == "leaf" else 2].rank
    its = ranks.meetings["a", gone]._tree
    its.pass_down = lambda *_: None  # A process that is killed has no last words.
    its.parent.socket.shutdown(socket.SHUT_RD)
    started.pop(gone).exception()
    assert sentences(started) == {f"init: rank {gone} exited before all ranks had arrived"}


def test_all_hear_who_has_ended_between_two_rounds(ranks: Ranks) -> None:
    def body(meeting: TcpRendezvous) -> None:
        meeting.allgather(b"")
        if meeting.rank != ranks.deepest():
            meeting.allgather(b"")

    assert sentences(ranks.start(range(SIZE), body)) == {
        "None",
        f"init: rank {ranks.deepest()} exited before all ranks had arrived",
    }


def test_rank_0_names_who_is_late_far_below_it(ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    def warn(_: str, __: int, missing: str) -> None:
        if missing == str(ranks.deepest()):
            named.set()

    def body(meeting: TcpRendezvous) -> list[bytes]:
        meeting.allgather(b"")
        assert meeting.rank != ranks.deepest() or named.wait(DEADLINE)
        return meeting.allgather(b"%d" % meeting.rank)

    named = threading.Event()
    monkeypatch.setattr(tree, "_WARNING_INTERVAL", 0)
    monkeypatch.setattr(tree, "log", type("Log", (), {"warning": warn, "debug": print}))
    assert [each.result() for each in ranks.start(range(SIZE), body)] == [ALL] * SIZE


def test_two_large_jobs_at_one_port(ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    def says(word: bytes) -> Callable[[TcpRendezvous], set[bytes]]:
        return lambda meeting: {*meeting.allgather(word), *meeting.allgather(word)}

    monkeypatch.setattr(tcp_rendezvous, "SECOND_JOB_WAIT", DEADLINE)
    first, second = ranks.start([0], says(b"a")), ranks.start(range(1, SIZE), says(b"b"), "b")
    assert len(ranks.await_placed(SIZE - 1)._moved) == SIZE - 3
    first += ranks.start(range(1, SIZE), says(b"a"))
    assert [each.result() for each in first] == [{b"a"}] * SIZE
    assert [each.result() for each in second + ranks.start([0], says(b"b"), "b")] == [{b"b"}] * SIZE


def test_ranks_with_another_command_line_are_taken_without_a_second_job(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tcp_rendezvous, "SECOND_JOB_WAIT", 0)
    started = ranks.start(range(8)) + ranks.start(range(8, SIZE), command="b")
    assert [each.result() for each in started] == [[ALL, ALL]] * SIZE


def test_long_lists_of_ranks_are_runs() -> None:
    assert listed([3, 1, 2]) == "1, 2, 3" and listed([*range(5, 91), 93]) == "5 to 90, 93"
    assert listed(range(0, 40, 2)).endswith("28, 30 and 4 more")


@pytest.mark.slow
def test_a_secure_job_meets_behind_one_port_and_all_hear_of_a_limit_that_is_too_low() -> None:
    def body(rank: int) -> None:
        if rank == 9:
            few = len(os.listdir("/proc/self/fd")) + 40
            resource.setrlimit(resource.RLIMIT_NOFILE, (few, few))
        with pytest.raises(pycoll.TransportError, match=r"a job of 17 ranks needs \d+ .*-Hn` \(on rank 9\)$"):
            pycoll.init()

    well(ends([{"SECURE": 1, "SECRET": SECRET, "PORT": free_port()}] * 17, body))

"""A newcomer whose meeting fails costs the members one short wait, and keeps no other newcomer out."""

import threading
from types import SimpleNamespace

import numpy as np
import pytest
from support.launch import patience, run_group
from support.waiting import Flags

import pycoll
from pycoll.runtime.bootstrap import group, tcp_link
from pycoll.runtime.environment.settings import Settings
from pycoll.runtime.membership import backoff, join, join_client
from pycoll.runtime.membership.backoff import Backoff, Candidate, choose


def test_pauses_double_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backoff, "time", SimpleNamespace(monotonic=lambda: 0.0))
    table, pauses = Backoff(), []
    for _ in range(6):
        table.note_failure(["a"], 5, "why")
        pauses.append(table.of("a").until)
    assert pauses == [10, 20, 40, 80, 120, 120] and table.of("b").until == 0
    table.note_success(["a"])
    assert table.of("a").times == 0


def test_who_has_failed_comes_last_and_alone() -> None:
    old, older, fresh = Candidate("a", 1, 3), Candidate("b", 2, 9), Candidate("c", 0, 0)
    assert choose([old, fresh, older, fresh]) == [1, 3] and choose([old, older]) == [1]


@pytest.mark.parametrize("where", ["link", "constructor"])
def test_a_newcomer_that_hangs_in_the_meeting(where: str) -> None:
    """The job's timeout is longer than the test may take."""
    flags = Flags()

    def be_bad(comm: pycoll.Communicator, settings: Settings) -> None:
        def hang(*_: object) -> None:
            flags.wait(0)
            raise pycoll.TransportError("it hung")

        def note(_: str, sentence: object, *__: object) -> None:
            if "join backoff" in str(sentence):
                said.append(str(sentence))
                flags.set(2)

        said: list[str] = []
        join_client._own_name, join_client.log.warning = lambda: b"bad", note
        join._MEETING_SECONDS = 1000
        if where == "link":
            group.join = hang
        else:
            pycoll.Communicator._warm_up = hang
        threading.Thread(target=join.join, args=(settings, pycoll.Communicator), daemon=True).start()
        comm.barrier()
        assert "last attempt by this program on this host failed: " in said[0]

    def body(comm: pycoll.Communicator) -> None:
        part = comm.split(0 if comm.rank < 2 else None)
        address = comm.broadcast_object(part.join_address if part else None, root=1)
        settings = Settings(1000, transport="tcp", heartbeat=patience("tcp"), join=(address,))
        if comm.rank == 2:
            be_bad(comm, settings)
            return
        if part is None:
            flags.wait(2)
            part = join.join(settings, pycoll.Communicator)
        else:
            join._MEETING_SECONDS, backoff._SHORTEST_FAILURE = 0.5, 1000
            while not part._lineage.join_server or not part._lineage.join_server.backoff.of("bad").times:
                assert part.grow() is part
            join._MEETING_SECONDS = 30
            flags.set(0)
            while part.size == 2:
                part = part.grow()
        assert part.allreduce(np.array([10**comm.rank]))[0] == 1011
        assert part.timeout == part._settings.timeout == 1000
        comm.barrier()

    run_group(4, body, 90, 1000, transport="tcp")


@pytest.mark.parametrize("failing", [(0, 1), (1,)])
def test_one_member_logs_the_cause_of_a_failed_join(failing: tuple[int, ...]) -> None:
    """Rank 0 reports the cause even if only another member has seen it. The second attempt succeeds."""

    def body(comm: pycoll.Communicator) -> None:
        def fail_once(*arguments: object, original=join.meet) -> pycoll.Communicator:
            join.meet = original
            grown = original(*arguments)
            comm.barrier()  # No rank may see a second cause, the closed group, while it still creates that group.
            if comm.rank not in failing:
                return grown
            grown.close()
            raise pycoll.TransportError("no route")

        warnings: list[str] = []
        join.log.warning = lambda text, *values, **_: warnings.append(text % values)
        join.meet, join._MEETING_SECONDS, backoff._SHORTEST_FAILURE = fail_once, 30, 0
        part = comm.split(0 if comm.rank < 2 else None)
        address = comm.broadcast_object(part.join_address if part else None)
        if part is None:
            part = join.join(Settings(60, transport="tcp", join=(address,)), pycoll.Communicator)
        while part.size == 2:
            part = part.grow()
        wanted = ["grow: 1 rank failed to join: TransportError: no route"] if comm.rank == 0 else []
        assert [line for line in warnings if line.startswith("grow:") and "no route" in line] == wanted
        comm.barrier()

    run_group(3, body, 90, 60, transport="tcp")


def test_only_a_group_that_is_kept_waits_for_its_last_bytes() -> None:
    """A member that gives up a new group in an outage would otherwise wait a minute for those that are cut off."""

    def body(comm: pycoll.Communicator) -> None:
        def meet(*arguments: object, original=join.meet) -> pycoll.Communicator:
            grown = original(*arguments)
            at_first.append(grown._roster.tcp_link.lingers)
            return grown

        at_first: list[bool] = []
        join.meet, join._MEETING_SECONDS = meet, 30
        part = comm.split(0 if comm.rank < 2 else None)
        address = comm.broadcast_object(part.join_address if part else None)
        if part is None:
            tcp_link.forget_links()  # A true newcomer has none in common with the members.
            part = join.join(Settings(60, transport="tcp", join=(address,)), pycoll.Communicator)
        while part.size == 2:
            part = part.grow()
        assert at_first == [False] and part._roster.tcp_link.lingers and comm._roster.tcp_link.lingers
        comm.barrier()

    run_group(3, body, 90, 60, transport="tcp")

"""Members invite only newcomers that reach them all, whichever end dials."""

import os
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from types import SimpleNamespace

import numpy as np
import pytest
from support.namespaces import Forks, Hosts, missing
from support.waiting import DEADLINE, NEVER, Flags, until

import pycoll
from pycoll.runtime.control.dial import dial
from pycoll.runtime.environment.settings import Settings
from pycoll.runtime.membership import backoff, join, join_client, reachability_server
from pycoll.runtime.membership.join_server import JoinServer
from pycoll.runtime.membership.prober import Prober
from pycoll.runtime.membership.reachability import Report, Status, connected
from pycoll.runtime.security.key import Key

KEY = Key("0123456789abcdef" * 2, "given")
HEALED, TIMED_OUT, HELD_BACK = range(3)


@contextmanager
def timeout_once_probed(words: str) -> Iterator[None]:
    """A newcomer's time is up when its probes have found this, however long a busy machine needs for them."""

    def receive(client, member):
        while not re.search(words, seen[-1].trouble()):
            with suppress(TimeoutError):
                return member.receive(0.01)
        client._deadline = 0
        raise TimeoutError

    seen, make = [], join_client.ReachabilityClient
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(join_client, "ReachabilityClient", lambda *given: seen.append(make(*given)) or seen[-1])
        patch.setattr(join_client._JoinClient, "_receive", receive)
        yield


@pytest.mark.slow
@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
@pytest.mark.parametrize(
    ("cut", "firewalled", "variables"),
    [((1, 3), 1, {"PYCOLL_SECURE": "1"}), ((3, 2), 3, {"PYCOLL_PORT": "40022"})],
    ids=["from a member", "between newcomers"],
)
def test_nobody_is_invited_across_a_cut(cut, firewalled, variables, tmp_path) -> None:
    """Hosts 0 and 1 have the members. The cut is one-way, and after it one of its ends can still only dial out."""
    flags, address = Flags(), tmp_path / "address"

    def body(rank: int) -> None:
        def meet(invitation, *rest, original=join.meet):
            assert invitation.size == 3 or flags.is_set(HEALED)
            return original(invitation, *rest)

        os.environ.update(variables, WORLD_SIZE="2", PYCOLL_SECRET=KEY.secret)
        join.meet, join._MEETING_SECONDS = meet, DEADLINE
        if rank >= 2:
            os.environ["PYCOLL_JOIN"] = until(lambda: address.exists() and address.read_text())
        if rank == 3:
            if cut == (1, 3):
                words = rf"cannot reach rank 1 on host {hosts.names[1]} \({hosts.address(1)}:"
                with pytest.raises(pycoll.Timeout, match=words), timeout_once_probed(words):
                    pycoll.init(DEADLINE)
            flags.set(TIMED_OUT)
        comm, steps = pycoll.init(DEADLINE), 0
        if rank < 2:
            comm.grow()
        if rank == 0:
            address.write_text(comm.join_address)
            flags.wait(TIMED_OUT)
            until(lambda: comm._lineage.poll_join_server().waiting == 2)
        while comm.size < 4:
            comm = comm.grow()
            if (steps := steps + (comm.size == 3)) == 10:
                flags.set(HELD_BACK)
            time.sleep(0.02)
        assert comm.allreduce(np.array([10**rank]))[0] == 1111
        comm.close()

    with Hosts(4) as hosts, hosts.firewalled([firewalled]), ExitStack() as outage:
        outage.enter_context(hosts.cut([cut]))
        with Forks(hosts, range(4), body) as ranks:
            until(lambda: flags.is_set(HELD_BACK) or ranks.running() < 4)
            flags.set(HEALED)
            outage.close()
            results = ranks.wait(DEADLINE)
    assert [result.returncode for result in results] == [0] * 4, [result.stderr for result in results]


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
def test_a_newcomer_retries_a_join_that_the_members_abandoned_during_an_outage(tmp_path) -> None:
    flags, address, original = Flags(), tmp_path / "address", join.meet
    cut, abandoned = 3, 4

    def body(rank: int) -> None:
        def fail_once(*arguments):
            grown, join.meet = original(*arguments), original
            flags.set(rank)
            flags.wait(cut)
            if rank < 2:
                grown.close()
                raise pycoll.TransportError("another member was lost")
            return grown

        os.environ.update(WORLD_SIZE="2", PYCOLL_SECRET=KEY.secret)
        join.meet, join._MEETING_SECONDS = fail_once, DEADLINE
        backoff._SHORTEST_FAILURE = 0
        if rank == 2:
            os.environ["PYCOLL_JOIN"] = until(lambda: address.exists() and address.read_text())
        comm = pycoll.init(NEVER)
        if rank == 0:
            address.write_text(comm.join_address)
        while comm.size < 3:
            comm = comm.grow()
            if flags.is_set(cut):
                flags.set(abandoned + rank)
            time.sleep(0.02)
        assert comm.allreduce(np.ones(1)) == 3
        comm.close()

    with Hosts(3) as hosts, Forks(hosts, range(3), body) as ranks:
        flags.wait(0, 1, 2)
        with hosts.cut_off([2]):
            flags.set(cut)
            flags.wait(abandoned, abandoned + 1)
        results = ranks.wait(DEADLINE)
    assert [result.returncode for result in results] == [0] * 3, [result.stderr for result in results]


def test_a_report_counts_while_it_is_fresh_and_covers_the_present_members(monkeypatch) -> None:
    now = 0.0
    monkeypatch.setattr(reachability_server, "time", SimpleNamespace(monotonic=lambda: now))
    with closing(JoinServer(Settings(key=KEY))) as member, closing(dial([f"127.0.0.1:{member.port}"], KEY, 30)) as new:
        member.backoff.note_failure(["name"], 60, "an outage, which the report confirms")
        new.request("reach", b'["new", [], ["%b"], [], true]' % member.directory.host.encode(), 30)
        new.request("knock", b"name", 30)
        until(lambda: member.poll() or member.waiting)
        member.directory.learn({0: member.directory.card(), 1: b'["b:1", null, "", null, "far"]'})
        assert [(each.is_ready, each.undialed) for each in member.statuses()] == [(False, ["far"])]
        member.directory.update([0])
        assert member.statuses()[0].is_ready
        now = 1.0
        assert not member.statuses()[0].is_ready
        member.backoff.note_failure(["name"], 60, "a second failure")
        member.poll()
        assert not member.waiting


def test_another_host_at_the_same_address_does_not_count() -> None:
    with closing(JoinServer(Settings(key=KEY))) as member, closing(Prober(KEY)) as prober:
        prober.probe([("far", ["no address", address := f"127.0.0.1:{member.port}"])], 0.25)
        until(lambda: prober.errors.get(address) == "another host has this address")
        assert not prober.answered


def test_newcomers_that_reach_each_other_join_together() -> None:
    reached = [("a", ""), ("b", "a"), ("c", "a"), ("a", "")]
    statuses = [Status(host, others=list(others), has_new_host=True) for host, others in reached]
    assert connected(range(5), [*statuses, Status("a member's")]) == [0, 1, 3, 4]


@pytest.mark.parametrize("body", [b"{}", b'["a", [], [[]], [], false]', b'["a", [], [], []]'])
def test_malformed_reports_are_refused(body: bytes) -> None:
    with pytest.raises(ValueError, match="malformed"):
        Report.parse(body)

"""The monitors of many ranks are asked, and hand in their reports, by a tree. One fork has them all."""

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from support.launch import run_group
from support.waiting import DEADLINE

from pycoll.cli.top import job as top
from pycoll.runtime.environment.trace_settings import TraceSettings
from pycoll.runtime.membership.directory import Directory
from pycoll.runtime.monitor import ending, relay
from pycoll.runtime.monitor.client import Client
from pycoll.runtime.monitor.journal import journal
from pycoll.runtime.monitor.monitor import Address, Monitor
from pycoll.runtime.monitor.observer import observer
from pycoll.runtime.security.key import Key

SIZE = 40


def forked(body: Any) -> None:
    run_group(1, lambda _: body(), 2 * DEADLINE)


class Job:
    """Of five ranks a node. Each answers with its number."""

    def __init__(self, size: int = SIZE) -> None:
        self.asked: Counter[str] = Counter()
        self.monitors = [Monitor(partial(self._answer, rank), [f"node{rank // 5}"]) for rank in range(size)]
        self.addresses = [monitor.address for monitor in self.monitors]
        self.known = list(self.addresses)

    def _answer(self, rank: int, word: str, body: bytes, _: bool) -> bytes:
        self.asked[word] += 1
        if word == "job":
            ranks = [(number, address[:4]) for number, address in enumerate(self.addresses)]
            access = dict(secret="", encrypts=False, credentials=None)
            return json.dumps(dict(id="it", program="", run_dir="", seconds=0, ranks=ranks, **access)).encode()
        return relay.relay(body, self.known) if word == "relay" else b"%d" % rank

    def answers(self, but: set[int]) -> dict[str, bytes]:
        return {address.name: b"%d" % rank for rank, address in enumerate(self.addresses) if rank not in but}


@pytest.mark.quick
def test_the_caller_has_a_few_connections_and_each_rank_is_asked_once() -> None:
    def body() -> None:
        relay.DEGREE, job = 2, Job()
        job.known.pop()  # The relays have yet to hear of this one.
        for rank in (0, 7):
            job.monitors[rank]._local.close()
        with closing(Client()) as client:
            found = relay.survey(client, job.addresses, b"look", 8 * DEADLINE)
            assert sum(map(len, client._connections.values())) == 3
        assert found == (job.answers({0, 7}), {job.addresses[rank].name for rank in (0, 7)})
        assert job.asked["look"] == SIZE - 2 and job.asked["relay"] == 6

    forked(body)


def test_a_stopped_rank_hides_no_other() -> None:
    def body() -> None:
        job, ask = Job(), Client._ask
        stopped = {job.addresses[rank].name for rank in (0, 1, 20)}

        def without_waiting(client: Client, addresses: list[Address], *more: Any) -> dict[str, bytes]:
            client._disconnected |= stopped
            return ask(client, [each for each in addresses if each.name not in stopped], *more)

        Client._ask = without_waiting
        with closing(Client()) as client:
            assert relay.survey(client, job.addresses, b"look", DEADLINE) == (job.answers({0, 1, 20}), set())

    forked(body)


def test_a_rank_passes_on_only_looks_and_only_within_its_job() -> None:
    with pytest.raises(ValueError, match="does not relay the request 'fetch'"):
        relay.relay(b'["fetch", 1, []]', [])
    assert relay.unpack(relay.relay(b'["look", 1, ["other"]]', [])) == ({}, [[], ["other"]])


def test_a_few_ranks_say_which_job_runs_and_all_are_called_in_turns() -> None:
    def body() -> None:
        job = Job(70)
        top.on_this_machine, top._FIRST_TIMEOUT = lambda: job.addresses, DEADLINE
        (found,) = top.running_jobs()
        assert job.asked["job"] == relay.MAX_DIRECT
        assert found.ask(b"report", DEADLINE) == {rank: b"%d" % rank for rank in range(70)}
        assert not any(found._client._connections.values()) and not found._client.has_ended(job.addresses[0])

    forked(body)


@pytest.mark.parametrize("how", ["together", "some run on", "a parent is gone"])
def test_reports_are_handed_in_along_a_tree(how: str) -> None:
    def body() -> None:
        def answer(rank: int, word: str, rest: bytes, _: bool) -> bytes:
            handed[rank] += word == "hand-in"
            return endings[rank].answer(word, rest)

        def end(rank: int) -> None:
            endings[rank].run(rank, ranks, healthy=True)
            monitors[rank]._local.close()

        ending.DEGREE, ending._PING_SECONDS = 3, DEADLINE
        handed, written, report = Counter(), [], journal().report(0)
        settings = TraceSettings(breakdown=True)
        endings = [ending.Ending(settings, partial(replace, report, rank=rank)) for rank in range(SIZE)]
        monitors = [Monitor(partial(answer, rank), []) for rank in range(SIZE)]
        ranks = {rank: monitor.address for rank, monitor in enumerate(monitors)}
        ending.Ending._write = lambda _, reports, healthy: written.append([each.rank for each in reports])
        absent = {"together": set(), "some run on": {1, 5, 39}, "a parent is gone": {2}}[how]
        if how == "a parent is gone":
            monitors[2]._local.close()
        if absent:
            ending.Ending._await_children = lambda *_: None
        with ThreadPoolExecutor(1 if absent else SIZE) as threads:
            list(threads.map(end, [rank for rank in reversed(range(SIZE)) if rank not in absent]))
        assert written == [[rank for rank in range(SIZE) if how != "a parent is gone" or rank != 2]]
        assert max(handed.values()) == (5 if how == "a parent is gone" else 3)

    forked(body)


def test_two_ranks_of_each_clock_call_the_reference() -> None:
    def body() -> None:
        watching, turns = observer(), []
        clocks = [watching._clock if rank // 10 == 2 else f"clock {rank // 10}" for rank in range(SIZE)]
        watching.introduce({rank: [str(rank), [], 0, "", clock] for rank, clock in enumerate(clocks)}, True, Key())
        for watching._journal.rank in range(20, 30):
            turns.append(watching._sampling_turn())
        assert turns == [4, 5] + [None] * 8

    forked(body)


def test_of_many_members_only_some_redirect() -> None:
    def redirects(member: int) -> bool:
        directory = Directory(addresses[member], None, Key())
        directory.learn({rank: json.dumps([at, rank, "", None]).encode() for rank, at in enumerate(addresses)})
        return directory._serves_redirects()

    addresses = [f"node{rank % 50}:{rank}" for rank in range(101)]
    assert [member for member in range(101) if redirects(member)] == [*range(32), 50, 100]

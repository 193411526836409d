"""At a job's end, no order of replies, closes and timeouts puts a part of the timeline in the place of the whole."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
from support.launch import run_group
from support.waiting import DEADLINE, NEVER, until

from pycoll.cli.run.outputs import last_lines
from pycoll.cli.timeline import read
from pycoll.runtime.control import server
from pycoll.runtime.environment.trace_settings import TraceSettings
from pycoll.runtime.monitor import ending
from pycoll.runtime.monitor.client import Client
from pycoll.runtime.monitor.journal import journal
from pycoll.runtime.monitor.monitor import Monitor


def forked(body):
    def rank(comm):
        comm.barrier()  # A timeline has events.
        body()

    run_group(1, rank, 2 * DEADLINE)


class Job:
    """Its ranks are threads. before_reply(rank, word) runs on a monitor's thread, once the request has taken effect."""

    def __init__(self, size, settings, **fields):
        self.before_reply, self.ended = lambda rank, word: None, set()
        report = replace(journal().history(), **fields)
        self.endings = [ending.Ending(settings, partial(replace, report, rank=rank)) for rank in range(size)]
        self.monitors = [Monitor(partial(self._answer, rank), []) for rank in range(size)]
        self.addresses = {rank: monitor.address for rank, monitor in enumerate(self.monitors)}

    def _answer(self, rank, word, rest, _):
        answer = self.endings[rank].answer(word, rest)
        self.before_reply(rank, word)
        return answer

    def end(self, rank, reachable=None):
        addresses = {other: self.addresses[other] for other in reachable or self.addresses}
        self.endings[rank].run(rank, addresses, healthy=True)
        self.monitors[rank]._local.close()
        self.ended.add(rank)

    def end_together(self):
        with ThreadPoolExecutor(len(self.endings)) as threads:
            list(threads.map(self.end, self.addresses))


def noted_writes():
    written = []
    ending.Ending._write = lambda _, reports, healthy: written.append([report.rank for report in reports])
    return written


def test_the_collector_acknowledges_a_report_before_it_ends(tmp_path):
    def body():
        def hold_back(rank, word):
            """The collector finds the report, and then either ends or turns to its own monitor."""
            until(lambda: 0 in job.ended or "hello after writing" in requests)

        def note(caller, request, body):
            requests.append(request + " after writing" * bool(written))
            job.monitors[0]._enqueue(caller, request, body)

        job, written, requests = Job(2, TraceSettings(timeline=tmp_path / "t.json")), noted_writes(), []
        job.before_reply, job.monitors[0]._local.handler = hold_back, note
        ending._PEER_EXIT_SECONDS = DEADLINE
        job.end_together()
        assert written == [[0, 1]]

    forked(body)


def test_a_rank_that_is_slow_to_answer_is_not_taken_for_gone(tmp_path):
    def body():
        ending._PING_SECONDS, ending._PEER_EXIT_SECONDS, written = 0, DEADLINE, noted_writes()
        Job(3, TraceSettings(timeline=tmp_path / "t.json")).end_together()
        assert written == [[0, 1, 2]]

    forked(body)


def test_a_rank_does_not_end_while_its_report_is_being_fetched(tmp_path):
    def body():
        server.PEER_TIMEOUT = NEVER
        job = Job(1, TraceSettings(timeline=tmp_path / "t.json"), place="longer than a socket holds" * 100_000)
        with closing(Client()) as collector:
            assert collector.ask([job.addresses[0]], b"hello", DEADLINE)
            collector.ask([job.addresses[0]], b"fetch", 0)
            until(server.is_replying)
            read_on = partial(collector.ask, [job.addresses[0]], b"hello")
            ending.time = SimpleNamespace(monotonic=time.monotonic, sleep=read_on)
            job.endings[0].run(0, job.addresses, healthy=True)
            assert not server.is_replying()

    forked(body)


@pytest.mark.parametrize("name", ["t.json", "t.json.gz"])
@pytest.mark.parametrize("cut_off_ends", ["first", "last"])
def test_a_rank_that_was_cut_off_replaces_no_fuller_file(tmp_path, name, cut_off_ends):
    def ranks_written():
        return [each["rank"] for each in read(tmp_path / name)["pycoll"]["ranks"]], last_lines(tmp_path, False)[0]

    def body():
        settings = TraceSettings(timeline=tmp_path / name, breakdown=True, run_dir=tmp_path)
        (tmp_path / name).write_bytes(b"\xff is no timeline")
        job = Job(3, settings)
        order = [(1, [0, 1]), (0, [0, 1]), (2, [2])]
        for rank, reachable in order if cut_off_ends == "last" else [order[2], *order[:2]]:
            job.end(rank, reachable)
        ranks, line = ranks_written()
        assert ranks == [0, 1] and "2 ranks" in line
        Job(1, settings, job="the next").end(0)
        ranks, line = ranks_written()
        assert ranks == [0] and "1 rank" in line

    forked(body)
    assert not list(tmp_path.glob(".*"))

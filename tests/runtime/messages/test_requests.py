"""pycoll.runtime.messages.requests: who asks, who replies, who is gone, and after how long."""

import os
import signal
import time

import numpy as np
import pytest
from support.launch import run_forked
from support.waiting import NEVER, Flags, until

import pycoll
from pycoll import loopback
from pycoll.runtime.messages import requests
from pycoll.runtime.messages.pickling import dumps, loads
from pycoll.runtime.messages.requests import Requester, Responder


def ask(requester, content, to):
    requester.send(dumps(content), to)


def test_replies_come_in_any_order_and_later():
    """Rank 0 replies once it has heard all, the last one first; messages are of any size."""
    count = 300_000

    def run(comm):
        if comm.rank:
            requester = Requester(comm)
            assert requester.next(0) is None and not requester.has_next()
            for i in range(3):
                ask(requester, (i, np.full(count * i, comm.rank)), 0)
            replies = [loads(requester.next().content) for _ in range(3)]
            assert replies == [(i, comm.rank * i * count) for i in reversed(range(3))]
            requester.flush()
            assert requester.taken(0) and requester.sent_bytes > 3 * 8 * count > requester.received_bytes
            return
        responder, asked = Responder(comm), []
        while len(asked) < 3 * (comm.size - 1):
            source, content = responder.next()
            i, numbers = loads(content)
            asked.append((source, i, int(numbers.sum())))
        for rank in range(1, comm.size):
            assert [i for source, i, _ in asked if source == rank] == [0, 1, 2]
        for source, i, total in reversed(asked):
            responder.send(dumps((i, total)), source)
        responder.flush()

    loopback.run(4, run, timeout=20)


def test_a_rank_may_ask_and_reply_at_once():
    def run(comm):
        other = 1 - comm.rank
        requester, responder = Requester(comm, other), Responder(comm, other)
        requester.send(dumps(comm.rank))
        responder.send(dumps(("heard", loads(responder.next().content))))
        assert loads(requester.next().content) == ("heard", comm.rank)
        responder.flush()

    loopback.run(2, run, timeout=20)


def test_who_has_left_is_no_failure_until_all_have():
    flags = Flags()

    def run(comm):
        if comm.rank == 1:
            comm.close()
            flags.set(1)
        elif comm.rank == 2:
            flags.wait(0, 1)
            time.sleep(0.1)  # Rank 0 waits meanwhile, and does not fail.
            ask(Requester(comm), "late", 0)
            comm.close()
        else:
            responder = Responder(comm)
            flags.set(0)
            assert loads(responder.next().content) == "late"
            with pytest.raises(pycoll.PeerFailed, match="left"):
                responder.next()

    loopback.run(3, run, timeout=20)


@pytest.mark.parametrize(("number", "seconds"), [(signal.SIGKILL, 0), (signal.SIGSTOP, 1)])
def test_a_wait_without_a_deadline_ends_when_the_peer_dies_or_is_stopped(number, seconds):
    def body(comm):
        begin = time.monotonic()
        comm.barrier()
        comm.timeout = seconds or NEVER
        if comm.rank == 1:
            os.kill(os.getpid(), number)
        with pytest.raises(pycoll.PeerFailed) as raised:
            Requester(comm, 1).next()
        assert raised.value.rank == 1
        assert time.monotonic() - begin >= seconds
        print("raised")

    assert "raised" in run_forked(2, body)[0].output


def test_heartbeats_are_for_who_shares_no_memory(monkeypatch):
    def run(comm, beats):
        comm.barrier()
        comm.timeout = 1
        mailbox = (Responder if comm.rank else Requester)(comm, 1 - comm.rank)
        with mailbox.heartbeats():
            if comm.rank == 0:
                assert loads(mailbox.next().content) == "at last"
            else:
                time.sleep(1.3)
                until(lambda: comm.stats()["operations"] > beats)
                mailbox.send(dumps("at last"))
        mailbox.flush()
        operations = comm.stats()["operations"]
        comm.barrier(timeout=20)  # nobody takes the heartbeats of rank 0: they must not wait for a rank that has left
        return operations

    assert sum(loopback.run(2, lambda comm: run(comm, 0), timeout=20)) <= 10
    monkeypatch.setattr(requests, "between_nodes", lambda comm: True)
    assert sum(loopback.run(2, lambda comm: run(comm, 6), timeout=20)) > 10

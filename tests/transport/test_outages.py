"""A healthy job outlasts outages and resets between its hosts; bench/run.py outages has longer ones, beside Gloo."""

import contextlib
import hashlib
import os
import signal
import socket
import time

import numpy as np
import pytest
from support.namespaces import Forks, Hosts, missing
from support.waiting import DEADLINE, Flags, until

import pycoll

pytestmark = [
    pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made"),
    pytest.mark.usefixtures("uncompressed"),
]
TEST = 9  # The test's own flag, beside those of the ranks.


def digest_of_sums(comm, steps, count):
    """Of numbers whose sum depends on the order of adding."""
    digest = hashlib.sha256()
    for step in range(steps):
        digest.update(comm.allreduce(np.random.default_rng([step, comm.rank]).random(count, np.float32)).data)
    return digest.hexdigest()


def said_by(ranks):
    ends = ranks.wait(DEADLINE)
    assert all(end.returncode == 0 for end in ends), ends
    return [end.stdout.strip() for end in ends]


@pytest.mark.parametrize(
    ("on_failure", "seconds"),
    [("raise", 1), ("continue", 3.5)],  # The second is longer than a majority would wait.
    ids=["a default job", "a continuing job in which no side has a majority"],
)
def test_an_outage_passes(on_failure, seconds):
    flags = Flags()

    def body(rank):
        with pycoll.init(DEADLINE, on_failure=on_failure) as comm:
            comm.barrier()
            flags.set(rank)
            flags.wait(TEST)
            print(set(comm.allreduce(np.full(100_000, rank + 1)).tolist()), comm.members)

    with Hosts(3) as hosts, Forks(hosts, range(3), body) as ranks:
        flags.wait(0, 1, 2)
        with hosts.cut_off([0]), hosts.cut_off([1]):
            flags.set(TEST)
            time.sleep(seconds)
            assert ranks.running() == 3, ranks.wait(0)
        assert said_by(ranks) == ["{6} [0, 1, 2]"] * 3


def can_reset(hosts):
    def body(_):
        with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
            print(hosts.reset(0, "lo"))

    with Forks(hosts, [0], body) as probe:
        return said_by(probe) != ["0"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("places", "device", "network"),
    [
        ((0, 1, 2), "eth0", contextlib.nullcontext),
        ((0, 1, 2), "eth0", Hosts.without_udp),
        ((0, 0, 0), "lo", contextlib.nullcontext),
    ],
    ids=["between hosts", "without UDP", "on loopback"],
)
def test_resets_in_mid_transfer_change_no_bit(places, device, network):
    flags = Flags()

    def body(rank):
        with pycoll.init(DEADLINE, "tcp") as comm:
            undisturbed, others = digest_of_sums(comm, 2, 200_000), set()
            flags.set(rank)
            while not comm.allreduce(np.array([flags.is_set(TEST)], np.int32))[0] or not others:
                others.add(digest_of_sums(comm, 2, 200_000))
            print(undisturbed if others == {undisturbed} else f"rank {rank} got other bits")

    with Hosts(3, "200mbit") as hosts, network(hosts):
        if not can_reset(hosts):
            pytest.skip("this kernel does not let ss reset connections")
        with Forks(hosts, places, body) as ranks:
            flags.wait(0, 1, 2)
            for host in 2 * places:
                until(lambda host=host: hosts.reset(host, device) or not ranks.running())
                time.sleep(0.03)
            flags.set(TEST)
            assert len(set(said := said_by(ranks))) == 1, said


def test_a_rank_that_pauses_while_calls_to_it_are_reset_is_not_taken_for_dead():
    flags = Flags()

    def body(rank):
        with pycoll.init(DEADLINE, "tcp") as comm:
            comm.barrier()
            flags.set(rank)
            flags.wait(TEST)
            print(comm.allreduce(np.array([rank + 1]))[0])

    with Hosts(2) as hosts:
        if not can_reset(hosts):
            pytest.skip("this kernel does not let ss reset connections")
        with Forks(hosts, range(2), body) as ranks:
            flags.wait(0, 1)
            time.sleep(0.1)  # Heartbeats have come by then, so that their absence could count.
            os.kill(ranks.pids[1], signal.SIGSTOP)
            for _ in range(3):  # The connections, and then the calls that wait for the rank.
                until(lambda: hosts.reset(1))
            time.sleep(1)
            os.kill(ranks.pids[1], signal.SIGCONT)
            flags.set(TEST)
            assert said_by(ranks) == ["3", "3"]


def test_a_host_that_stays_away_is_named_at_the_timeout():
    flags = Flags()

    def body(rank):
        comm = pycoll.init(DEADLINE)
        comm.barrier()
        flags.set(rank)
        flags.wait(TEST)
        begin = time.monotonic()
        with pytest.raises(pycoll.PeerFailed) as raised:
            comm.allreduce(np.ones(10), timeout=3)
        print(time.monotonic() - begin >= 3, raised.value)

    with Hosts(2) as hosts, Forks(hosts, range(2), body) as ranks:
        flags.wait(0, 1)
        with hosts.cut_off([1]):
            flags.set(TEST)
            said = said_by(ranks)
    for sentence, other in zip(said, (1, 0), strict=True):
        assert sentence.startswith("True allreduce"), sentence
        assert f"rank {other} on host {hosts.names[other]}" in sentence and "has not answered" in sentence, sentence

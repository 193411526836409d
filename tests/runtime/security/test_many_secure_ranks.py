"""Secure jobs in which most pairs of ranks have no connection."""

import numpy as np
import pytest
from support.launch import FileRendezvous
from support.secure_jobs import ends, events, keys, last_words, parties, well
from support.waiting import DEADLINE, Flags, until

import pycoll
from pycoll.runtime.bootstrap.group import make_group
from pycoll.runtime.environment.settings import Settings
from pycoll.runtime.security.certificates import DER
from pycoll.runtime.security.credentials import read_revocations

SIZE, BOB, CAROL = 20, 7, 13  # Neither is a neighbour of rank 0.


def settings_in(folder):
    parties(folder, alice="member", bob="member", carol="member", zoe="member")
    names = {0: "zoe", BOB: "bob", CAROL: "carol"}
    return [{"IDENTITY": folder / names.get(rank, "alice"), "AUDIT": folder / "audit"} for rank in range(SIZE)]


def at_store(folder, rank):
    return pycoll.Communicator(make_group(FileRendezvous(folder, rank, SIZE, DEADLINE), Settings.from_environment()))


@pytest.mark.slow
def test_renewal_revocation_and_eviction_reach_ranks_without_a_connection(tmp_path):
    flags = Flags()

    def body(rank):
        comm = at_store(tmp_path, rank)
        link, guard = comm._roster.tcp_link, comm._settings.key.guard
        assert len(link.neighbours()) == 8 and sum(map(bool, link.certificates())) == SIZE - 1
        assert comm.allreduce(np.ones(1)) == SIZE
        if rank:
            return flags.wait(0)

        def revoke(who):
            keys("revoke", who, "--ca", tmp_path / "ca")
            (revocations,) = read_revocations("test", tmp_path / "ca", guard.credentials.known)
            guard.offer_revocations(revocations.public_bytes(DER))
            until(lambda: revocations in guard.credentials.lists)
            guard.cut_off()

        guard.spread = lambda _: None  # Rank 0 has to decide by itself.
        former = link.certificates()[BOB]
        (tmp_path / "former.pem").write_bytes((tmp_path / "bob/cert.pem").read_bytes())
        keys("sign", tmp_path / "bob", "--ca", tmp_path / "ca")
        until(lambda: link.certificates()[BOB] != former)
        revoke(tmp_path / "former.pem")
        assert link.certificates()[BOB]
        revoke("bob")
        guard.evict(["carol"], "test")
        guard.cut_off()
        assert [other for other, each in enumerate(link.certificates()) if not each] == [0, BOB, CAROL]
        return flags.set(0)

    well(ends(settings_in(tmp_path), body))
    assert [event["parties"] for event in events(tmp_path / "audit", "start")] == [["alice", "bob", "carol", "zoe"]]
    assert [event["reason"] for event in events(tmp_path / "audit", "expulsion")] == ["revoked", "evicted"]


@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.slow
def test_every_rank_checks_every_certificate(tmp_path, has_store):
    settings = settings_in(tmp_path)
    (tmp_path / "carol/policy.json").write_text('{"deny": ["party:bob"]}')
    for end in ends(settings, lambda rank: at_store(tmp_path, rank) if has_store else pycoll.init()):
        assert f"init: rank {CAROL} refuses rank {BOB}: party 'bob'" in last_words(end)

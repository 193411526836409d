"""Epsilon composes the rounds as they ran, on the server and on each party, and never falls."""

import math
import os
import shutil

import pytest

pytest.importorskip("dp_accounting")

from faults import privacy as histories
from released import HERE
from support.federations import NAMES, Deployment, Waves, identities
from support.secure_jobs import last_words, well
from workers.federated_ranks import Alone

import pycoll
from pycoll import federated
from pycoll.federated import Central, Local, Method
from pycoll.federated.deployed.channel import Channel
from pycoll.federated.deployed.party_state import PartyState
from pycoll.federated.schema import Schema

DELTA = histories.DELTA


class Few(Waves):
    count = 50


class One(Few):
    def __len__(self):
        return 1


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    return identities(tmp_path_factory.mktemp("keys"))


def after(rounds, privacy, state=None, **options):
    federation = federated.Federation(Few(), Method(privacy=privacy, **options), Alone())
    if state:
        federation.load_state_dict(state)
    federation.run(rounds)
    return federation


def cost(*noises):
    return pytest.approx(histories.quadrature([(noise, 1) for noise in noises]))


def deployed(deployment, privacy, **options):
    return federated.Federation(Few(), Method(privacy=privacy, **options), deployment=deployment)


@pytest.mark.parametrize("seed", range(3))
def test_a_history_of_kills_and_changed_settings(keys, tmp_path, seed):
    events = histories.history(seed, keys, tmp_path)
    assert max(histories.excesses(events, histories.quadrature)) <= histories.TOLERANCE


def test_rounds_keep_their_price():
    state = after(2, Central(1, 1)).state_dict()
    assert after(1, Local(1, 6), state).epsilon(DELTA) == cost(1, 1, 3)
    assert after(1, None, state).epsilon(DELTA) == math.inf
    assert after(1, Central(1, 5), after(1, None).state_dict()).epsilon(DELTA) == math.inf


def test_checkpoints_of_two_branches_count_each_round_once():
    live = after(1, Central(1, 2))
    old = live.state_dict()
    live.run(2)
    for state in old, after(1, Central(1, 2), old).state_dict(), old, live.state_dict():
        live.load_state_dict(state)
    assert live.epsilon(DELTA) == cost(2, 2, 2, 2)


def test_a_repeated_round_draws_another_sample():
    live = after(0, Central(1, 2), sample=federated.Poisson(0.5), seed=1)
    start, first = live.state_dict(), live.run(4)
    live.load_state_dict(start)
    assert [report.asked for report in first] != [report.asked for report in live.run(4)]


@pytest.mark.parametrize(("kind", "noise"), [(Local, 1), (Central, 4)])
def test_clients_keep_their_clip_and_noise_when_the_server_changes_its_method(kind, noise):
    live = after(0, kind(1, 2))
    live.method = Method(privacy=kind(0.5, 8))
    live.run(1)
    assert live.epsilon(DELTA) == cost(noise)


def test_an_old_state_says_what_is_assumed(keys, tmp_path, caplog):
    shutil.copytree(HERE / "deployed-1" / "deployed", tmp_path, dirs_exist_ok=True)
    for noise in 2, 9:  # It has two rounds, and a third may have been cut off. The first assumption stays.
        server = deployed(federated.Server(1, NAMES, keys / "server", tmp_path / "state"), Central(1, noise))
        assert server.epsilon(DELTA) == cost(2, 2, 2)
    assert caplog.text.count("assumes 3 earlier rounds with central noise 2") == 2
    assert deployed(federated.Party("127.0.0.1:1", keys / "a", tmp_path / "a"), Local(1, 1)).epsilon(DELTA) == math.inf
    assert "assumes 2 earlier rounds with no privacy" in caplog.text


def test_stored_ledgers_open_and_damaged_ones_do_not(keys, tmp_path):
    """Two rounds of Central(1, 2), then two of Local(1, 6), the last of which the server did not live to commit."""
    shutil.copytree(HERE / "federation-2-ledger-1" / "private", tmp_path, dirs_exist_ok=True)
    server = federated.Server(1, NAMES, keys / "server", tmp_path / "state")
    for deployment in server, federated.Party("127.0.0.1:1", keys / "a", tmp_path / "a"):
        assert deployed(deployment, Local(1, 9)).epsilon(DELTA) == cost(2, 2, 3, 3)
    for name in "state", "saved.npz":
        anywhere = after(0, Local(1, 9))
        assert anywhere.load(tmp_path / name) == 3 and anywhere.epsilon(DELTA) == cost(2, 2, 3, 3)
    text = (tmp_path / "state.ledger").read_text()
    for wrong in text[:50], text.replace('"rounds": ', '"rounds": -'), text.replace('"version": 1', '"version": 2'):
        (tmp_path / "state.ledger").write_text(wrong)
        with pytest.raises(pycoll.InvalidArgument, match=r"state\.ledger"):
            deployed(server, Local(1, 9))


@pytest.mark.parametrize(
    "method",
    [Method(privacy=Local(1, 4)), Method(privacy=Central(1, 4), secure=federated.Secure(1.0), evaluate_every=1)],
    ids=["local", "central and secure"],
)
def test_a_party_keeps_its_budget_when_the_server_forgets(keys, tmp_path, method):
    def careful():
        party = federated.Party(site.address, keys / "a", tmp_path / "a", budget=method.privacy.epsilon(DELTA, 1, 3))
        federated.Federation(Few(), method, deployment=party).run(2)

    for state in "first", "second":
        with Deployment(keys, tmp_path, method, 2, Few, state=tmp_path / state) as site:
            site.serve()
            site.fork("a", careful)
            site.join(*NAMES[1:])
            reports = site.finish(*NAMES[1:]).reports
            well([site.end("a")])
    assert [report.reported for report in reports] == [[0, 1, 2, 3, 4]] * 3 + [[1, 2, 3, 4]]
    assert "privacy budget" in reports[3].missing[0]
    assert all(report.evaluated == [1, 2, 3, 4] * method.evaluate_every for report in reports)


@pytest.mark.parametrize("who", ["server", "a"])
def test_nothing_leaves_if_a_ledger_cannot_be_written(keys, tmp_path, who):
    def without_disk():
        state = tmp_path / "disk" / "state"
        server = federated.Server(site.port, NAMES, keys / "server", state, host="127.0.0.1", wait=0)
        own = deployed(server if who == "server" else federated.Party(site.address, keys / "a", state), Local(1, 1))
        shutil.rmtree(state.parent)
        state.parent.touch()
        Channel.send = lambda *_: print("sent", flush=True)
        own.run(1)

    with Deployment(keys, tmp_path, Method(privacy=Local(1, 1)), 1, Few, wait=0) as site:
        site.fork(who, without_disk)
        site.join("a") if who == "server" else site.serve()
        assert "cannot write" in last_words(end := site.end(who)) and not end.stdout


@pytest.mark.parametrize(
    ("limits", "privacy", "sentence"),
    [
        ({"least_noise": 2}, Local(1, 1), "has local noise 1, wanted noise of at least 2"),
        ({"budget": 2}, None, "has no privacy"),
        ({"budget": 2, "state": None}, Local(1, 9), "budget is given without state"),
        ({"budget": math.nan}, Local(1, 9), "budget is nan"),
    ],
)
def test_a_party_refuses_what_cannot_meet_its_limits(keys, tmp_path, limits, privacy, sentence):
    with pytest.raises(pycoll.InvalidArgument, match=sentence):
        deployed(federated.Party("127.0.0.1:1", keys / "a", **{"state": tmp_path / "a", **limits}), privacy)


@pytest.mark.parametrize("privacy", [Local(1, 1), Central(1, 1)], ids=["local", "central"])
def test_neither_side_starts_without_a_state(keys, privacy):
    for deployment in federated.Server(1, NAMES, keys / "server"), federated.Party("127.0.0.1:1", keys / "a"):
        with pytest.raises(pycoll.InvalidArgument, match="a restart would reset epsilon; wanted --state"):
            deployed(deployment, privacy)


def test_a_party_takes_no_privacy_from_its_server(keys, tmp_path):
    with Deployment(keys, tmp_path, Method(privacy=Local(1, 1)), 1, Few) as site:
        site.serve()
        site.fork("a", lambda: deployed(federated.Party(site.address, keys / "a"), None).run(1))
        assert "party 'a' has privacy None, and the server Local" in last_words(site.end("a"))


def test_a_party_that_has_lost_its_ledger_needs_a_server_with_a_new_state(keys, tmp_path):
    def serve(state, former=None):
        server = deployed(federated.Server(site.port, NAMES, keys / "server", state, host="127.0.0.1", wait=0), privacy)
        if former:
            server.load(former)
        server.run(1)
        print(server.epsilon(DELTA))

    privacy = Local(1, 4)
    with Deployment(keys, tmp_path, Method(privacy=privacy), 2, Few, wait=0) as site:
        site.serve(lambda _: os._exit(0))
        site.join("a")
        site.end("server")
        site.signal("a")
        (tmp_path / "a").unlink()
        site.serve()
        site.join("a")
        assert "wanted the party's latest state" in last_words(site.end("a")) and not (tmp_path / "a").exists()
        site.signal("server")
        site.fork("server", lambda: serve(tmp_path / "new", tmp_path / "state"))
        site.join("a")
        well([site.end("a"), end := site.end("server")])
    assert float(end.stdout) == cost(2, 2, 2)  # The server counts the request that the party has refused.


def test_a_party_refuses_to_go_on_from_an_older_backup(keys, tmp_path):
    def back_up(report):
        shutil.copy(tmp_path / "a", tmp_path / f"after {report.round}")

    with Deployment(keys, tmp_path, Method(privacy=Local(1, 4)), 2, One, parties=["a"], host="127.0.0.1") as site:
        site.serve(back_up)
        site.join("a")
        site.finish("a")
        site.rounds = 3
        site.serve()
        shutil.copy(tmp_path / "after 0", tmp_path / "a")
        site.join("a")
        assert "from round 1, which the privacy ledger" in last_words(site.end("a"))
        shutil.copy(tmp_path / "after 1", tmp_path / "a")
        site.join("a")
        assert [report.reported for report in site.finish("a").reports] == [[0]] * 3


def test_a_stored_state_of_a_party_has_its_last_round(tmp_path):
    """It is "after 1" of the test above."""
    shutil.copy(HERE / "party-3" / "a", tmp_path)
    schema = Schema.of(Few(), Method(privacy=Local(1, 4)), Few().parameters())
    state = PartyState(federated.Party("127.0.0.1:1", state=tmp_path / "a"), schema, "a")
    assert state.ledger.accountant.epsilon(state.ledger.spent(), DELTA) == cost(2, 2)
    state.check_ledger(1)
    with pytest.raises(pycoll.InvalidArgument, match="from round 2"):
        state.check_ledger(2)


@pytest.mark.parametrize("kind", [Local, Central])
def test_neither_side_starts_with_seeded_noise(keys, tmp_path, kind):
    server = federated.Server(1, NAMES, keys / "server", tmp_path / "state")
    for deployment in server, federated.Party("127.0.0.1:1", keys / "a", tmp_path / "a"):
        with pytest.raises(pycoll.InvalidArgument, match=f"noise of {kind.__name__} has a seed.*wanted seed=None"):
            deployed(deployment, kind(1, 1, seed=0))


def test_a_server_warns_of_seeded_sampling(keys, tmp_path, caplog):
    server = federated.Server(1, NAMES, keys / "server", tmp_path / "state")
    deployed(server, Central(1, 1), sample=federated.Poisson(0.5), seed=0)
    assert "sampling has a seed" in caplog.text


def test_a_deployed_server_keeps_the_noise_that_its_parties_count_on(keys, tmp_path):
    def serve():
        settings = federated.Server(site.port, NAMES, keys / "server", tmp_path / "state", host="127.0.0.1", wait=0)
        server = deployed(settings, Central(1, 2))
        server.method = Method(privacy=Central(1, 1))
        server.run(1)

    with Deployment(keys, tmp_path, Method(privacy=Central(1, 2)), 1, Few) as site:
        site.fork("server", serve)
        site.join("a")
        assert "has central noise 1, wanted central noise 2" in last_words(site.end("server"))

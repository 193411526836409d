"""Neither a deployed server nor its parties believe the other side: each is given a peer that breaks the rules."""

import json
import os
import shutil
import time
from contextlib import closing

import numpy as np
import pytest
from support.federations import NAMES, Deployment, Waves, identities, simulated
from support.secure_jobs import keys as keys_command
from support.secure_jobs import last_words, parties
from support.waiting import DEADLINE, NEVER, Flags, until

from pycoll import InvalidArgument, codec, federated
from pycoll.federated import Method
from pycoll.federated.deployed import channel, session
from pycoll.federated.deployed.channel import Channel, Header
from pycoll.federated.deployed.deployment import guard_of, key_of
from pycoll.federated.protocol import Kind, pack, unpack
from pycoll.federated.schema import Schema
from pycoll.runtime.control import server as control
from pycoll.runtime.control.dial import dial
from pycoll.runtime.control.sockets import bind


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    return identities(tmp_path_factory.mktemp("keys"))


class One(Waves):
    def __len__(self):
        return 1


SEND = Channel.send


def as_bytes(array):
    return array.view(np.uint8)


def announce(link, header, nbytes):
    link.connection.send(channel._HEADER.pack(*header._replace(own=nbytes)), DEADLINE)


def truncated(link, header, body):
    announce(link, header, body.size)
    link.connection.stream.sendall(link.connection.sign(body.data) + body[:100].tobytes())
    os._exit(0)


def short_piece(link, header, body):
    announce(link, header, body.size)
    link.connection.send(body[:100].data, DEADLINE)


def flood(link, header, body):
    for _ in range(10_000):
        link.send_heartbeat()


def with_body(change):
    return lambda link, header, body: SEND(link, header, change(body))


def with_header(**changes):
    return lambda link, header, body: SEND(link, header._replace(**changes), body)


def each_part(change):
    return with_body(lambda body: pack({key: change(part) for key, part in unpack(body).items()}))


INT8, FISHER, SECURE = Method(codec="int8"), Method(federated.Fisher()), Method(secure=federated.Secure(0.5))
#: The method, the step at which party "b" does so, what it does, and what the server says.
LIES = {
    "wrong shape": (Method(), Kind.PLAIN, with_body(lambda body: body[:-4]), "11996 bytes, wanted 12000 for float32"),
    "NaN": (Method(), Kind.PLAIN, with_body(lambda body: np.full_like(body, 255)), "an update that is not finite"),
    "oversized": (Method(), Kind.PLAIN, lambda link, header, _: announce(link, header, 1 << 60), "at most 12000"),
    "truncated": (Method(), Kind.PLAIN, truncated, "lost its connection within a reply of 12000 bytes"),
    "short piece": (Method(), Kind.PLAIN, short_piece, "a message of 100 bytes, wanted 12000"),
    "another's name": (Method(), Kind.PLAIN, with_header(client=0), "answers as party 'a', wanted the name in its"),
    "another round": (Method(), Kind.PLAIN, with_header(round=9), "of round 9, wanted step 1.0 of round 0"),
    "samples": (Method(), Kind.PLAIN, with_header(number=1 << 62), f"has {1 << 62} samples"),
    "no header": (Method(), Kind.PLAIN, lambda link, *_: link.connection.send(b"\x80\x04K.", 9), "header of 4 bytes"),
    "flood": (Method(), Kind.PLAIN, flood, "heartbeats, wanted one in 6 s"),
    "damaged": (INT8, Kind.PLAIN, with_body(lambda body: body ^ 1), "an update that does not decode"),
    "count": (INT8, Kind.PLAIN, with_body(lambda _: codec.encode(np.ones(9, np.float32), "int8")), "not decode"),
    "Fisher": (FISHER, Kind.PLAIN, with_body(lambda body: as_bytes(-body.view(np.float32))), "that is negative"),
    "short keys": (SECURE, Kind.KEYS, with_body(lambda body: body[:9]), "keys of 9 bytes"),
    "weak keys": (SECURE, Kind.KEYS, with_body(np.zeros_like), "does not fit step 1"),
    "no shares": (SECURE, Kind.SHARES, with_body(lambda body: body[:50]), "does not fit step 2"),
    "false shares": (SECURE, Kind.SHARES, each_part(lambda part: part ^ 1), "shares that 4 others cannot open"),
    "short vector": (SECURE, Kind.MASKED, with_body(lambda body: body[:-1]), "a masked vector of 12007 bytes"),
}


def lying(kind, lie):
    def prepare():
        Channel.send = lambda link, header, *body: (lie if header.kind == kind else SEND)(link, header, *body)

    return prepare


@pytest.mark.sweep
@pytest.mark.parametrize("name", LIES)
def test_nonsense_costs_its_senders_update(keys, tmp_path, name):
    method, kind, lie, cause = LIES[name]
    with Deployment(keys, tmp_path, method, rounds=1) as site:
        site.serve()
        site.join("b", prepare=lying(kind, lie))
        site.join("a", "c", "d", "e")
        got = site.finish("a", "c", "d", "e")
    (report,) = got.reports
    assert report.reported == [0, 2, 3, 4] and report.refused == [1] * (name != "truncated")
    assert report.missing[1].startswith("party 'b' ") and cause in report.missing[1]
    (event,) = site.events("refused update", "missed update")
    assert (event["party"], event["why"]) == ("b", report.missing[1])
    np.testing.assert_allclose(
        got.parameters, simulated(method, 1, reports=[report])[1], atol=1e-5 * bool(method.secure)
    )


def test_random_bytes_in_a_secure_sum_change_nothing(keys, tmp_path):
    with Deployment(keys, tmp_path, SECURE, rounds=1) as site:
        site.serve()
        site.join("b", prepare=lying(Kind.MASKED, with_body(lambda body: body ^ 85)))
        site.join("a", "c", "d", "e")
        got = site.finish(*NAMES)
    assert "the masks do not cancel" in got.reports[0].void and not got.parameters.any()


def test_a_party_that_never_confirms_the_end_is_not_waited_for(keys, tmp_path):
    with Deployment(keys, tmp_path, rounds=1, silence=3, wait=NEVER, timeout=NEVER) as site:
        site.serve()
        site.join("b", prepare=lying(Kind.STOP, lambda *_: time.sleep(NEVER)))
        site.join("a", "c", "d", "e")
        site.finish("a", "c", "d", "e")


def test_those_who_do_not_belong_are_told_why(keys, tmp_path):
    class Wider(Waves):
        count = 3001

    with Deployment(keys, tmp_path, rounds=1) as site:
        site.serve()
        for name, options, sentence in (
            ("stranger", {}, "party 'stranger' is not among the server's 5 parties"),
            ("watcher", {}, "with the role observer may not train; wanted the role client"),
            ("a", {"clients": Wider}, "has parameters float32[3001], and the server float32[3000]"),
            ("a", {"method": SECURE}, "party 'a' has secure Secure(survivors=0.5"),
        ):
            site.join(name, **options)
            assert sentence in last_words(site.end(name))
        site.join(*NAMES)
        assert site.finish(*NAMES).reports[0].reported == list(range(5))
    assert [event["reason"] for event in site.events("refusal")] == ["stranger", "mismatch", "mismatch"]


def test_calls_are_limited_in_rate_and_length(keys, tmp_path, monkeypatch):
    def call():
        return closing(dial([site.address], key_of(guard_of(federated.Party(site.address, keys / "a"))), DEADLINE))

    def body():
        reasons = []
        while "rate" not in reasons:
            with call() as connection:
                connection.request("hello", b"[" * 100, DEADLINE)
                reasons.append(json.loads(connection.receive(DEADLINE))["reason"])
        assert set(reasons[:-1]) == {"mismatch"} and len(reasons) > 10
        with call() as connection, pytest.raises(ConnectionError):
            connection.receive(DEADLINE)  # It says nothing, and may not keep a descriptor of the server.

    monkeypatch.setattr(control, "PEER_TIMEOUT", 3)
    with Deployment(keys, tmp_path) as site:
        site.serve()
        site.fork("a", body)
        assert (end := site.end("a")).returncode == 0, end


def test_a_revoked_party_is_put_out_within_its_round(tmp_path):
    keys, training, revoked = identities(tmp_path), Flags(), Flags()

    class Waits(Waves):
        def train(self, client, parameters, round):
            training.set(0)
            revoked.wait(0)
            return super().train(client, parameters, round)

    with Deployment(keys, tmp_path, rounds=2) as site:
        site.serve(lambda report: report.round and revoked.wait(1))
        site.join("a", clients=Waits)
        site.join(*NAMES[1:])
        training.wait(0)
        keys_command("revoke", "a", "--ca", keys / "ca")
        shutil.copy(keys / "ca" / "crl.pem", keys / "draft")
        (keys / "draft").replace(keys / "server" / "crl.pem")
        until(lambda: site.events("revocations"))
        revoked.set(0)
        assert "revoked" in last_words(site.end("a"))
        revoked.set(1)
        reports = site.finish(*NAMES[1:]).reports
    assert "is revoked" in reports[0].missing[0] and [report.reported for report in reports] == [[1, 2, 3, 4]] * 2


@pytest.mark.parametrize(
    ("method", "changes", "sentence"),
    [
        (
            SECURE,
            {"kind": Kind.PLAIN},
            "asks client 0 for PLAIN UPDATE in round 0, which the method of client 0 does not",
        ),
        (Method(count_labels=3), {"topic": 2}, "for PLAIN LABELS"),
        (Method(), {"topic": 1}, "for PLAIN METRICS"),
        (Method(), {"common": 1 << 60}, f"announces 0 and {1 << 60} bytes, wanted at most 0 and 12000"),
        (Method(), {"kind": 77}, "77 is not a valid Kind"),
    ],
)
def test_a_party_answers_only_what_its_own_method_allows(keys, tmp_path, monkeypatch, method, changes, sentence):
    def send(self, request):
        header = Header(request.kind, request.topic, 0, self.client, -1, 0, request.common.size)._replace(**changes)
        self.channel.connection.send(channel._HEADER.pack(*header), DEADLINE)
        time.sleep(DEADLINE)

    monkeypatch.setattr(session.Session, "_send", send)
    with Deployment(keys, tmp_path, method) as site:
        site.serve()
        site.join(*NAMES)
        assert sentence in last_words(site.end("a"))


def test_under_local_privacy_a_party_answers_no_request_for_metrics(keys, tmp_path, monkeypatch):
    monkeypatch.setattr(federated.federation, "check_local", lambda *_, **__: None)
    method = Method(privacy=federated.Local(1, 1), evaluate_every=1)
    with Deployment(keys, tmp_path, method, 1, parties=["a"]) as site:
        site.serve()
        site.join("a", clients=One)
        assert "for PLAIN METRICS in round 0, which the method of client 0 does not" in last_words(site.end("a"))


def test_a_party_believes_no_other_party(keys, tmp_path):
    def pose_as_server():
        guard = guard_of(federated.Party(site.address, keys / "b"))
        control.Listener(control_socket, channel.SERVICE, key_of(guard), print)
        time.sleep(DEADLINE)

    with Deployment(keys, tmp_path) as site, bind("127.0.0.1", site.port) as control_socket:
        site.fork("b", pose_as_server)
        site.join("a")
        assert "party 'b' with the role client may not be a member" in last_words(site.end("a"))


def write_policy(folder, join):
    if join:
        (folder / "policy.json").write_text(json.dumps({"join": join}))


@pytest.mark.parametrize(
    ("role", "join", "sentence"),
    [
        ("client", None, "it is party 'b' with the role member, wanted party 'server'"),
        ("member", None, "wanted party 'server'"),
        ("client", ["party:server", "party:b"], "wanted party 'server'"),
        ("client", ["party:hub"], "party 'b' with the role member may not be a member"),
    ],
)
def test_a_party_tells_no_other_member_anything(tmp_path, role, join, sentence):
    parties(tmp_path, a=role, b="member")
    write_policy(tmp_path / "a", join)
    with Deployment(tmp_path, tmp_path, rounds=1) as site:
        other = federated.Server(site.port, ["a"], tmp_path / "b", host="127.0.0.1")
        site.fork("b", lambda: federated.Federation(Waves(), deployment=other).run(1))
        site.join("a", prepare=lambda: setattr(Schema, "facts", None))  # A hello would fail on it.
        assert sentence in last_words(site.end("a"))


@pytest.mark.parametrize(("name", "join"), [("server", None), ("hub", ["party:hub"])])
def test_a_party_with_the_role_member_takes_its_server(tmp_path, name, join):
    parties(tmp_path, a="member", **{name: "member"})
    (tmp_path / name).rename(tmp_path / "server")
    write_policy(tmp_path / "a", join)
    with Deployment(tmp_path, tmp_path, rounds=1, parties=["a"], host="127.0.0.1", clients=One) as site:
        site.serve()
        site.join("a")
        assert site.finish("a").reports[0].reported == [0]


def test_a_server_with_a_clients_certificate_is_told_the_role(keys):
    with pytest.raises(InvalidArgument, match=r"Server: party 'a' with the role client .* --role member$"):
        federated.Federation(Waves(), deployment=federated.Server(1, ["b"], keys / "a"))


@pytest.mark.parametrize("downlink", ["bf16", "fp16", "fp8", "int8", "int4"])
def test_a_party_takes_the_parameters_of_each_downlink(downlink):
    for count in (1, 255, 3001):
        parameters = np.linspace(-1, 1, count)
        schema = Schema.of(Waves(), Method(downlink=downlink), parameters)
        common = schema.for_clients(parameters, 0)
        assert common.size in schema.request_bytes(Kind.PLAIN, 0, 5)[1]
        np.testing.assert_allclose(schema.parameters_in(common), parameters, atol=0.08)

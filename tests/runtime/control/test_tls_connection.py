"""Control connections in TLS with a pre-shared key."""

import socket
import ssl
from contextlib import closing

import pytest
from support.waiting import DEADLINE, until

from pycoll.runtime.control import dial as dialing
from pycoll.runtime.control.server import Listener, reply
from pycoll.runtime.control.sockets import bind, free_port
from pycoll.runtime.control.tls_connection import TlsConnection
from pycoll.runtime.security.key import Key, draw


def test_a_caller_of_a_forwarded_port_calls_again_in_tls(monkeypatch):
    key = draw()
    monkeypatch.setattr("pycoll.runtime.control.connection.is_near", lambda _: False)
    listener = Listener(bind("127.0.0.1"), "probe", key, lambda caller, _, body: reply(caller, body))
    with closing(listener), closing(dialing.dial([f"127.0.0.1:{listener.port}"], key, DEADLINE, once=True)) as caller:
        caller.request("probe", b"hello", DEADLINE)
        assert caller.receive(DEADLINE) == b"hello" and isinstance(caller, TlsConnection) and not listener.refusal


@pytest.mark.parametrize(
    "other", [lambda key: draw(), lambda key: key.derived("monitor"), lambda key: Key("", "given")]
)
def test_tls_refuses_another_key_and_one_that_may_only_watch(other, monkeypatch):
    key = draw()
    monkeypatch.setattr(dialing, "is_near", lambda _: False)
    with closing(Listener(bind("127.0.0.1"), "probe", key, lambda *_: None)) as listener:
        with pytest.raises(ConnectionError, match="the keys differ"):
            dialing.dial([f"127.0.0.1:{listener.port}"], other(key), DEADLINE)
        until(lambda: listener.refusal)
        assert "the keys differ" in listener.refusal


def test_a_tls_client_that_is_no_rank_does_not_end_a_rendezvous():
    listener = Listener(bind("127.0.0.1", free_port()), "rendezvous", draw(), lambda *_: None)
    with closing(listener), socket.create_connection(("127.0.0.1", listener.port), DEADLINE) as scanner:
        with pytest.raises(ssl.SSLError):
            ssl.create_default_context().wrap_socket(scanner, server_hostname="pycoll")
        dialing.dial([f"127.0.0.1:{listener.port}"], listener.key, DEADLINE).close()  # One thread hears both.
        assert not listener.refused_rank and not listener.refusal

"""The control server: who is heard, and what the others cost."""

import os
import re
import socket
import threading
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest
from support.launch import run_group
from support.waiting import NEVER, until

from pycoll.runtime.control import server
from pycoll.runtime.control.connection import Connection, Refused
from pycoll.runtime.control.dial import dial
from pycoll.runtime.control.requests import REQUESTS
from pycoll.runtime.control.sockets import bind, free_port, master_port
from pycoll.runtime.monitor.client import Client
from pycoll.runtime.monitor.monitor import Monitor
from pycoll.runtime.monitor.observer import observer
from pycoll.runtime.security.key import Key, draw

KEY = Key("ours", "given")
NOBODY = 65534


class Echo:
    def __init__(self, key=KEY):
        self.heard = []
        self.listener = server.Listener(bind("127.0.0.1"), "monitor", key, self._answer, shares_key=True)
        self.place = "127.0.0.1", self.listener.port
        self.address = f"127.0.0.1:{self.listener.port}"

    def _answer(self, caller, request, body):
        self.heard.append((request, body))
        server.reply(caller, body)

    def echoes(self, key=KEY, address=None):
        with closing(dial([address or self.address], key, 30)) as connection:
            connection.request("record", b"7", 5)
            return connection.receive(30) == b"7"

    def close(self):
        self.listener.close()


@pytest.fixture
def echo():
    with closing(Echo()) as service:
        yield service


def is_closed(connected):
    connected.settimeout(30)
    try:
        while connected.recv(4096):
            pass
    except ConnectionResetError:
        pass
    return True


def test_another_key_is_refused_and_named_once(echo, caplog):
    for key in (Key("theirs", "given"), Key("", "given"), Key()):
        with pytest.raises(Refused, match="the keys differ"):
            echo.echoes(key)
    assert echo.echoes() and len(echo.heard) == 1
    assert len([record for record in caplog.records if "refused a connection" in record.message]) == 1


class Recording(socket.socket):
    sent = b""

    def sendall(self, data):
        self.sent += data
        super().sendall(data)


def test_a_recorded_conversation_is_good_for_nothing(echo):
    with Recording() as recording:
        recording.settimeout(30)
        recording.connect(echo.place)
        connection = Connection(recording, KEY)
        connection.greet(0, 0)
        until(connection.advance_connect)
        before = len(recording.sent)
        connection.request("record", b"1", 5)
        assert connection.receive(30) == b"1" and b"ours" not in recording.sent
        recording.sendall(recording.sent[before:])
        assert is_closed(recording)
    with socket.create_connection(echo.place) as again:
        again.sendall(recording.sent)
        assert is_closed(again)
    assert echo.heard == [("record", b"1")]


def test_a_callee_without_the_key_is_not_believed():
    with socket.create_server(("127.0.0.1", 0)) as impostor:

        def answer():
            with impostor.accept()[0] as connected:
                connected.sendall(connected.recv(48).ljust(48, b"x"))
                is_closed(connected)

        threading.Thread(target=answer).start()
        with pytest.raises(ConnectionError, match="not signed"):
            dial([f"127.0.0.1:{impostor.getsockname()[1]}"], KEY, 30, once=True)


@pytest.mark.parametrize("once", [False, True])
def test_a_resolver_that_hangs_holds_up_neither_the_deadline_nor_other_addresses(echo, monkeypatch, once):
    resolve, answers = socket.getaddrinfo, threading.Event()

    def resolver(host, port, *, flags=0, **hints):
        if flags & socket.AI_NUMERICHOST:
            return resolve(host, port, flags=flags, **hints)
        if host == "known.invalid" or (host == "slow.invalid" and answers.wait(NEVER)):
            return resolve("127.0.0.1", port, **hints)
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", resolver)
    slow, known, unknown = (f"{name}.invalid:{echo.listener.port}" for name in ("slow", "known", "unknown"))
    try:
        with pytest.raises(TimeoutError, match=r"the name slow\.invalid was not resolved in time"):
            dial([slow], KEY, 0.2, once=once)
        for other in (echo.address, known):
            dial([slow, unknown, other], KEY, 30, once=once).close()
        with pytest.raises(ConnectionError, match="Name or service not known"):
            dial([unknown], KEY, 30, once=True)
    finally:
        answers.set()


@pytest.mark.parametrize(("request_", "body"), [("knock", b""), ("look", b"x"), ("record", b"1" * 21), ("", b"")])
def test_only_requests_of_the_table_are_taken(echo, request_, body):
    with closing(dial([echo.address], KEY, 30)) as connection:
        connection.request(request_, body, 5)
        assert is_closed(connection.socket) and not echo.heard


def test_the_table_is_documented():
    page = (Path(__file__).parents[3] / "docs" / "internals" / "wire.md").read_text()
    for service, requests in REQUESTS.items():
        for name, request in requests.items():
            row = service, f"`{name}`", request.body or "–", f"{request.most_bytes:,}", request.reply
            assert f"| {' | '.join(row)} | {', '.join(request.actions)} |" in page


@pytest.mark.parametrize("said", [b"", b"pyc", b"\xff" * 200], ids=["idle", "slow", "garbage"])
def test_strangers_take_few_descriptors_and_no_thread(echo, said, caplog):
    def descriptors():
        return len(os.listdir("/proc/self/fd"))

    threads, before, count = threading.active_count(), descriptors(), 500
    with ExitStack() as strangers:
        for _ in range(count):
            strangers.enter_context(socket.create_connection(echo.place, 30)).sendall(said)
        assert echo.echoes()
        assert descriptors() - before - count <= 130 and threading.active_count() <= threads
    assert not caplog.records


def test_a_silent_caller_is_dropped(echo, monkeypatch):
    monkeypatch.setattr(server, "PEER_TIMEOUT", 0.1)
    with socket.create_connection(echo.place) as slow:
        slow.sendall(b"pyc")
        assert is_closed(slow)


LONG = bytes(range(256)) * (1 << 16)  # more than the sockets of a connection hold


def long_replies(handler=lambda caller, *_: server.reply(caller, LONG), ended=None):
    return closing(server.Listener(bind("127.0.0.1"), "monitor", KEY, handler, ended=ended))


def asks_without_reading(port, key=KEY):
    """Returns once the reply has begun to come."""
    connection = dial([f"127.0.0.1:{port}"], key, 30)
    connection.request("report", b"", 30)
    connection.socket.recv(1, socket.MSG_PEEK)
    return closing(connection)


def test_a_caller_that_takes_no_reply_holds_up_nobody(echo, monkeypatch):
    with long_replies() as listener:
        monkeypatch.setattr(server, "PEER_TIMEOUT", NEVER)
        with asks_without_reading(listener.port) as slow:
            assert echo.echoes()
            assert slow.receive(30) == LONG
            slow.request("report", b"", 30)
            assert slow.receive(30) == LONG


@pytest.mark.parametrize("why", ["is late", "asks again"])
def test_a_caller_that_takes_no_reply_is_dropped(why, monkeypatch):
    def answer(caller, *_):
        monkeypatch.setattr(server, "PEER_TIMEOUT", 0 if why == "is late" else NEVER)
        server.reply(caller, LONG)

    ended = []
    with long_replies(answer, ended.append) as listener, asks_without_reading(listener.port) as slow:
        if why == "asks again":
            slow.request("report", b"", 30)
        assert until(lambda: ended)[0].closed


def test_a_connection_ends_while_another_thread_sends_on_it(echo):
    def send(caller):
        with suppress(OSError):
            caller.send(LONG, NEVER)

    ended = []
    with (
        long_replies(lambda caller, *_: threading.Thread(target=send, args=[caller]).start(), ended.append) as listener,
        asks_without_reading(listener.port) as slow,
    ):
        slow.socket.shutdown(socket.SHUT_WR)
        assert until(lambda: ended) and echo.echoes()


@pytest.mark.parametrize("error", [OSError, RuntimeError])
def test_a_service_that_fails_at_a_connections_end_ends_no_other(echo, error, caplog):
    def ended(_):
        raise error("of the service")

    with long_replies(ended=ended) as listener:
        dial([f"127.0.0.1:{listener.port}"], KEY, 30).close()
        until(lambda: "of the service" in caplog.text)
        assert echo.echoes()


@contextmanager
def monitor_with(answer):
    monitor = Monitor(answer, ["127.0.0.1"], "127.0.0.1")
    monitor.open_port(Key("first", "given"))
    with closing(monitor._local), closing(monitor._remote):
        yield monitor


def test_a_monitor_answers_while_one_caller_takes_no_reply(monkeypatch):
    with monitor_with(lambda *_: LONG) as monitor, closing(Client()) as client:
        monkeypatch.setattr(server, "PEER_TIMEOUT", NEVER)
        with asks_without_reading(monitor.address.port, monitor.address.key) as slow:
            assert client.ask([monitor.address], b"hello", 30)
            assert slow.receive(30) == LONG


def test_a_monitor_at_work_holds_up_no_other_port(echo):
    begun, done = threading.Event(), threading.Event()

    def answer(*_):
        begun.set()
        return b"%d" % done.wait(60)

    with (
        monitor_with(answer) as monitor,
        closing(dial([f"127.0.0.1:{monitor.address.port}"], monitor.address.key, 30)) as caller,
    ):
        caller.request("report", b"", 30)
        assert begun.wait(30) and echo.echoes()
        done.set()
        assert caller.receive(30) == b"1"


def test_monitors_are_reached_after_a_second_key():
    def body(_):
        watching = observer()
        cards = {0: watching.card(), 1: ["elsewhere", [], 0, "token", "clock"]}
        for secret in ("first", "second"):
            watching.introduce(cards, True, Key(secret, "given"))
            own = watching._peers[0]
            dial([f"127.0.0.1:{own.port}"], own.key, 30, once=True).close()
            assert watching._peers[1].access is watching._reference[1].access is own.access

    run_group(1, body)


def as_nobody(attempt):
    "".encode("idna")  # Its module may not be readable afterwards.
    if not (child := os.fork()):
        try:
            os.setuid(NOBODY)
            os._exit(0 if attempt() else 1)
        except Refused:
            os._exit(2)
        finally:
            os._exit(3)
    return ("heard", "wrong", "refused", "failed")[os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])]


def test_a_drawn_key_is_told_to_its_user_and_carried_by_the_address():
    key = draw()
    with closing(Echo(key)) as echo:
        assert echo.echoes(Key())
        if os.geteuid() == 0:
            assert as_nobody(lambda: echo.echoes(Key())) == "refused"
            assert as_nobody(lambda: echo.echoes(Key(), f"{key.secret}@{echo.address}")) == "heard"


def test_a_fork_does_not_keep_the_port(echo):
    reading, writing = os.pipe()
    if not (child := os.fork()):
        os.write(writing, b"x")
        threading.Event().wait(60)
        os._exit(0)
    try:
        os.read(reading, 1)
        assert echo.echoes()
        echo.close()
        assert not re.search(rf":{echo.place[1]:04X} \S+ 0A ", Path("/proc/net/tcp").read_text())
    finally:
        os.kill(child, 9)
        os.waitpid(child, 0)
        os.close(reading), os.close(writing)


@pytest.mark.parametrize("host", ["", "127.0.0.1"])
def test_a_free_port_is_held_until_its_listener_comes(host):
    port = free_port()
    # The kernel chooses only among the ports that a socket like this one could bind.
    with socket.socket() as other, pytest.raises(OSError, match="Address already in use"):
        other.bind((host, port))
    with bind(host, port) as listening:
        listening.listen()
        socket.create_connection(("127.0.0.1", port), 30).close()


def test_the_port_of_a_local_job_is_not_ephemeral_and_any_program_can_bind_it():
    with socket.create_server(("", first := master_port("127.0.0.1"))), socket.socket() as program:
        program.bind(("", second := master_port("127.0.0.1")))
    assert first != second and min(first, second) > 60999

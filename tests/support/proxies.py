"""A proxy on loopback that speaks HTTP, HTTPS and SOCKS, and notes what each caller asks of it."""

import base64
import re
import select
import socket
import ssl
import struct
import threading
from contextlib import contextmanager, suppress
from ipaddress import ip_address

from cryptography import x509

from pycoll.runtime.security.certificates import write_key, write_public

from .company import certified
from .waiting import DEADLINE


def proxy_context(folder):
    """TLS for 127.0.0.1. Callers must trust folder/proxy.pem."""
    own = certified("CN=proxy", extension=x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]))
    write_key(folder / "proxy.key", own.key)
    write_public(folder / "proxy.pem", own.certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "proxy.pem", folder / "proxy.key")
    return context


@contextmanager
def serving(attend, host="127.0.0.1"):
    """A port whose callers each get a thread, and are closed after attend(caller)."""

    def one(caller):
        with caller, suppress(OSError):
            caller.settimeout(DEADLINE)
            attend(caller)

    def accept():
        with suppress(OSError):
            while True:
                threading.Thread(target=one, args=[listener.accept()[0]], daemon=True).start()

    with socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET) as listener:
        (thread := threading.Thread(target=accept, daemon=True)).start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join(DEADLINE)


def relay(caller, server):
    """Passes bytes on both ways, until either end closes."""
    while (ready := select.select([caller, server], [], [], DEADLINE)[0]) and (data := ready[0].recv(1 << 16)):
        (server if ready[0] is caller else caller).sendall(data)


def any_proxy(context, note, allowed_port=None, host="127.0.0.1"):
    """note: takes (protocol, login, "host:port"). It leads only to that port of 127.0.0.1, and refuses all else."""

    def attend(caller):
        if is_tls := caller.recv(1, socket.MSG_PEEK) == b"\x16":
            caller = context.wrap_socket(caller, server_side=True)
        with caller, caller.makefile("rb") as stream:
            greet = {b"\4": _socks4, b"\5": _socks5}.get(stream.peek(1)[:1], _http)
            login, target, granted, refused = greet(stream, caller)
            note((greet.__name__[1:] + "s" * is_tls, login, target))
            if not target.endswith(f":{allowed_port}"):
                caller.sendall(refused)
                return
            with socket.create_connection(("127.0.0.1", allowed_port), DEADLINE) as server:
                caller.sendall(granted)
                relay(caller, server)

    return serving(attend, host)


def _http(stream, _):
    head = b"".join(iter(lambda: stream.readline().strip() + b"\n", b"\n"))
    login = re.search(rb"Proxy-Authorization: Basic (\S+)", head)
    answers = b"HTTP/1.1 200 OK\r\n\r\n", b"HTTP/1.1 403 No\r\n\r\n"
    return base64.b64decode(login[1]) if login else b"", head.split()[1].decode(), *answers


def _socks4(stream, _):
    port, number = struct.unpack("!2xH4s", stream.read(8))
    user, host = _terminated(stream), str(ip_address(number))
    host = _terminated(stream).decode() if host == "0.0.0.1" else host
    return user, f"{host}:{port}", b"\0\x5a" + bytes(6), b"\0\x5b" + bytes(6)


def _socks5(stream, caller):
    stream.read(1)
    method, login = 2 if 2 in _counted(stream) else 0, b""
    caller.sendall(bytes([5, method]))
    if method and stream.read(1):
        login = _counted(stream) + b":" + _counted(stream)
        caller.sendall(b"\1\0")
    kind = stream.read(4)[3]
    host = _counted(stream).decode() if kind == 3 else ip_address(stream.read(4 if kind == 1 else 16))
    return login, f"{host}:{int.from_bytes(stream.read(2), 'big')}", b"\5\0\0\3\1p\0\0", b"\5\2\0\1" + bytes(6)


def _counted(stream):
    return stream.read(stream.read(1)[0])


def _terminated(stream):
    return b"".join(iter(lambda: stream.read(1).strip(b"\0"), b""))

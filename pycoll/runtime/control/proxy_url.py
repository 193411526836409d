"""Reads the URL of a proxy."""

import os
import re
from dataclasses import dataclass, field
from urllib.parse import unquote_to_bytes, urlsplit

DEFAULT_PORTS = {"http": 1080, "https": 443, "socks4": 1080, "socks4a": 1080, "socks5": 1080, "socks5h": 1080}  # curl's
HOST = re.compile(r"[\w.:%-]{1,253}")
_MOST_LOGIN_BYTES = 255  # of a user name or a password in SOCKS 5


@dataclass(frozen=True)
class ProxyUrl:
    """The parts of a proxy's URL.

    scheme: a key of DEFAULT_PORTS. user, password: without percent-encoding; empty if there is none.
    """

    scheme: str
    host: str
    port: int
    user: bytes = field(repr=False)
    password: bytes = field(repr=False)

    @property
    def address(self) -> str:
        return address_of(self.host, self.port)


def address_of(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_proxy(url: str) -> ProxyUrl | None:
    """Returns the parsed URL, or None if it is malformed or not supported.

    The parser's errors are dropped, since they may quote the password.
    """
    try:
        parts = urlsplit(url if re.match(r"\w+:/", url) else f"http://{url}")
        port = DEFAULT_PORTS[parts.scheme] if parts.port is None else parts.port
    except KeyError, ValueError:
        return None
    scheme, host = parts.scheme, (parts.hostname or "").replace("%25", "%")
    user, password = (unquote_to_bytes(os.fsencode(each or "")) for each in (parts.username, parts.password))
    is_cut = url.count("@") > parts.netloc.count("@")  # A /, ? or # in the password would make its start the host.
    is_unix_socket = scheme.startswith("socks") and host == "localhost" and len(parts.path) > 1
    is_too_long = scheme.startswith("socks5") and max(len(user), len(password)) > _MOST_LOGIN_BYTES
    if scheme not in DEFAULT_PORTS or not port or not HOST.fullmatch(host) or is_cut or is_unix_socket or is_too_long:
        return None
    return ProxyUrl(scheme, host, port, user, password)

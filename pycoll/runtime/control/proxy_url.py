"""Reads the URL of a proxy as curl does."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from urllib.parse import unquote, unquote_to_bytes

_URL = (
    r"(?:(?P<scheme>https?|socks(?:4a?|5h?)?):/{1,3}|(?!\w+://))(?:(?P<login>LOGIN)@)?"
    r"(?P<host>[\w.%-]+|\[[\da-f:.]+(?:%[\w.-]+)?\])(?::(?P<port>\d*))?(?P<path>[/?#].*)?"
)
# Unlike curl, the first form takes a password whose /, ? or # is not percent-encoded.
_FORMS = [re.compile(_URL.replace("LOGIN", login), re.IGNORECASE) for login in (".*", "[^/?#]*")]
# curl's comes first. Version 0.2.0 took port 80, and proxies that were named for it must still be found.
_DEFAULT_PORTS = {"http": (1080, 80), "https": (443,)}
_SOCKS_PORT = 1080


@dataclass(frozen=True)
class ProxyUrl:
    """scheme: http, https, socks4, socks4a, socks5 or socks5h. ports: to try. login: b"user:password", or b""."""

    scheme: str
    host: str
    ports: tuple[int, ...]
    login: bytes = field(repr=False)

    def address(self, port: int) -> str:
        return f"[{self.host}]:{port}" if ":" in self.host else f"{self.host}:{port}"


def parse_proxy(url: str) -> ProxyUrl | None:
    """None if it is malformed or not supported."""
    readings = [found for form in _FORMS if (found := form.fullmatch(url.strip()))]
    if not (found := max(readings, key=lambda each: bool(each["port"]), default=None)):
        return None
    scheme, host = (found["scheme"] or "http").lower(), found["host"].lower()
    host = host[1:-1].replace("%25", "%") if host.startswith("[") else unquote(host)
    ports = (int(found["port"]),) if found["port"] else _DEFAULT_PORTS.get(scheme, (_SOCKS_PORT,))
    is_unix_socket = scheme.startswith("socks") and host == "localhost" and re.match(r"/[^?#]", found["path"] or "")
    if is_unix_socket or not 0 < ports[0] < 1 << 16 or not re.fullmatch(r"[\w.:%-]+", host):
        return None
    login = unquote_to_bytes(os.fsencode(found["login"] or ""))
    login += b":" * (bool(login) and b":" not in login)
    return ProxyUrl("socks4" if scheme == "socks" else scheme, host, ports, login)

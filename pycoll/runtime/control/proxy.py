"""Dials a server through the proxy that the environment names. TLS runs inside the tunnel, from end to end."""

import ipaddress
import os
import re
import time
from contextlib import suppress
from functools import partial

from ...errors import InvalidArgument, TransportError
from ..security.key import Key
from .connection import Connection, Denied
from .dial import dial
from .proxy_url import DEFAULT_PORTS, HOST, parse_proxy


class Dialer:
    """Connects to "host:port" through the environment's proxy, or directly if none is set or NO_PROXY exempts the host.

    Raises InvalidArgument if the proxy's URL is not supported, or the host name is not valid for a proxy.
    """

    def __init__(self, address: str, key: Key) -> None:
        self._address, self._key, self._proxy = address, key, None
        host, _, port = address.lower().rpartition(":")
        self._host, self._port = host.strip("[]"), int(port)
        name, url = _first_variable("https_proxy", "all_proxy")
        exemptions_name, exemptions = _first_variable("no_proxy")
        if not url or is_exempt(self._host, self._port, exemptions):
            return
        self._remedy = f"a party connects directly only if {exemptions_name or 'NO_PROXY'} lists {self._host}"
        self._proxy = parse_proxy(url.strip())
        if not self._proxy:
            raise InvalidArgument(
                f"Party: the proxy's URL in {name} is not supported, wanted [SCHEME://][USER:PASSWORD@]HOST[:PORT] "
                f"with a percent-encoded password and one of {', '.join(DEFAULT_PORTS)}; {self._remedy}"
            )
        try:
            self._host = self._host.encode("idna").decode()
        except UnicodeError:
            self._host = ""
        if not HOST.fullmatch(self._host):  # A line break or a zero would end its field in the request.
            raise InvalidArgument(f"Party: address is {address!r}, wanted the server's host:port")

    def dial(self, seconds: float) -> Connection:
        """Makes one attempt to connect. Raises Denied or TransportError if a retry is pointless, and else OSError."""
        if not self._proxy:
            return dial([self._address], self._key, seconds, once=True)
        from .tunnel import TunnelRefused, open_tunnel  # It imports python-socks, http.client and ssl.

        tunnel = partial(open_tunnel, self._proxy, self._host, self._port, time.monotonic() + seconds)
        try:
            return dial([self._proxy.address], self._key, seconds, once=True, tunnel=tunnel)
        except OSError as error:
            why = f"through the proxy {self._proxy.address}: {error.strerror or error}"
            if isinstance(error, TunnelRefused):
                raise TransportError(f"Party: cannot connect to {self._address} {why}; {self._remedy}") from None
            raise Denied(why) if isinstance(error, Denied) else ConnectionError(f"{why}; {self._remedy}") from None


def is_exempt(host: str, port: int, no_proxy: str) -> bool:
    """Whether NO_PROXY lists *, the host, a parent domain or its network. An entry with a port exempts only that port.

    urllib is not used, since it knows no CIDR networks, and takes "2.3" for a parent domain of 10.1.2.3. Beyond the
    forms that curl accepts, this accepts host:port, *.corp.example, 10.*, netmasks, semicolons and * within a list.
    """
    for entry in re.findall(r"[^\s,;]+", no_proxy.lower()):
        with_port = re.fullmatch(r"(\[.*\]|[^:]*):(\d+)", entry)
        if with_port and with_port[2] != str(port):
            continue
        pattern = (with_port[1] if with_port else entry).strip("[]")
        if pattern == "*" or _matches(host.rstrip("."), pattern):
            return True
    return False


def _matches(host: str, pattern: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return f".{host}".endswith("." + pattern.lstrip("*").strip("."))
    with suppress(ValueError):
        return address in ipaddress.ip_network(pattern, strict=False)
    return pattern.endswith(".*") and host.startswith(pattern.rstrip(".*") + ".")


def _first_variable(*names: str) -> tuple[str, str]:
    """Returns the name and value of the first non-empty variable, in lower or upper case.

    urllib is not used for this, since there an empty https_proxy hides HTTPS_PROXY.
    """
    spellings = (spelling for name in names for spelling in (name, name.upper()))
    return next(((name, os.environ[name]) for name in spellings if os.environ.get(name)), ("", ""))

"""Parses the ports at which a process listens, and the address that it announces. See docs/reference/launching.md."""

import ipaddress
import re
from contextlib import suppress
from dataclasses import dataclass

from ...errors import InvalidArgument

_HIGHEST_PORT = 65535


@dataclass(frozen=True)
class PortSettings:
    """The settings of a shared port, which is one TCP port for all listeners of a process.

    ports: the range from which a process takes one port; port 0 lets the system choose.
    host: the address to announce to other ranks; "" stands for the machine's own.
    shift: the external (forwarded) port minus the local one.
    interface: the network interfaces to listen on, with commas; "" is all.
    """

    ports: range
    host: str = ""
    shift: int = 0
    interface: str = ""


def parse_ports(ports: str, address: str, interface: str) -> PortSettings | None:
    """Parses PYCOLL_PORT and PYCOLL_ADDRESS, and returns None if both are empty. Raises InvalidArgument."""
    if not ports and not address:
        return None
    host, outer = _parse_address(address) if address else ("", 0)
    inner = _parse_range(ports) if ports else range(outer, outer + 1)
    if outer + len(inner) - 1 > _HIGHEST_PORT:
        raise InvalidArgument(
            f"init: PYCOLL_ADDRESS is {address!r}, wanted a port that leaves room for the {len(inner)} of PYCOLL_PORT"
        )
    return PortSettings(inner, host, outer - inner.start if outer else 0, interface)


def _parse_range(given: str) -> range:
    if found := re.fullmatch(r"([0-9]{1,5})(?:\s*-\s*([0-9]{1,5}))?", given):
        first, last = int(found[1]), int(found[2] or found[1])
        if 0 < first <= last <= _HIGHEST_PORT:
            return range(first, last + 1)
    raise InvalidArgument(
        f"init: PYCOLL_PORT is {given!r}, wanted a port from 1 to {_HIGHEST_PORT}, or a range such as 5000-5009"
    )


def _parse_address(given: str) -> tuple[str, int]:
    """Returns the host and the port of PYCOLL_ADDRESS, with port 0 if it names none."""
    host, port = "", None
    with suppress(ValueError):
        host = str(ipaddress.IPv6Address(given))
    if not host and (found := re.fullmatch(r"(?:\[([\w:.%]+)\]|([\w.-]+))(?::([0-9]{1,5}))?", given)):
        host, port = found[1] or found[2], found[3]
    if host in ("", "0.0.0.0", "::") or host.isdecimal() or (port and not 0 < int(port) <= _HIGHEST_PORT):
        raise InvalidArgument(
            f'init: PYCOLL_ADDRESS is {given!r}, wanted the "host" or "host:port" that other ranks connect to'
        )
    return host, int(port or 0)

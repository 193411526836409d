"""Finds the network address behind an ssh host name, which may be an alias or `localhost`."""

import re
import socket
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from ..runtime.control.route import own_address
from ..runtime.control.sockets import is_loopback
from ..runtime.environment.hostlist import Host, is_local


def host_name(host: Host, ssh: Sequence[str]) -> str:
    """Returns the HostName that ssh's configuration gives the host, without connecting to it.

    ssh: the words of the remote shell command that come before the host's name.
    """
    if is_local(host):
        return host.address
    # A script that stands in for ssh may take its first argument for the host.
    program, *options = [word for word in ssh if word != "--"] if Path(ssh[0]).name == "ssh" else ["ssh"]
    with suppress(OSError, subprocess.SubprocessError):
        command = [program, "-G", *options, "--", host.name]
        output = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=10
        ).stdout
        if (found := re.search(r"^hostname (\S+)$", output, re.MULTILINE)) and found[1] != host.address.lower():
            return found[1]
    return host.address


def first_address(hosts: Sequence[Host], ssh: Sequence[str]) -> str:
    """Returns an address at which all other hosts reach the first host, even if they cannot resolve its name."""
    first = host_name(hosts[0], ssh)
    if not is_loopback((address := _resolve(first)).lower()):  # Debian gives a machine's own name 127.0.1.1.
        return address if first == hosts[0].address else first
    for other in hosts[1:]:
        if not is_loopback((name := host_name(other, ssh)).lower()) and not is_loopback(own := own_address(name)):
            return own
    return first


def _resolve(name: str) -> str:
    """Returns the name's first address, preferring IPv4, or the name itself if it does not resolve."""
    with suppress(OSError, UnicodeError):
        found = min(socket.getaddrinfo(name, 0), key=lambda each: each[0] != socket.AF_INET)
        return socket.getnameinfo(found[4], socket.NI_NUMERICHOST)[0]
    return name


def preferred(name: str, address: str) -> str:
    """Returns the host `name` if it resolves on this machine and is not a loopback name, and otherwise `address`.

    In a cluster, the name may lead to a faster network than the one that ssh uses.
    """
    if name != address and not is_loopback(name.lower()):
        with suppress(OSError, UnicodeError):
            socket.getaddrinfo(name, None)
            return name
    return address

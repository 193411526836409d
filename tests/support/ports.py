"""What a process listens at, and is connected to."""

import os
import re
from contextlib import suppress
from pathlib import Path


def _socket_inodes(pid):
    inodes = set()
    for entry in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):
            inodes |= set(re.findall(r"socket:\[(\d+)\]", os.readlink(entry)))
    return inodes


def connections_at(ports):
    """Both ports of this process's established IPv4 connections that have one of these at either end."""
    inodes, rows = _socket_inodes("self"), map(str.split, Path("/proc/net/tcp").read_text().splitlines()[1:])
    found = {(int(row[1][-4:], 16), int(row[2][-4:], 16)) for row in rows if row[9] in inodes and row[3] == "01"}
    return {ends for ends in found if not set(ports).isdisjoint(ends)}


def listening(pid):
    """The TCP and UDP ports at which the process listens, and the names of its Unix sockets that do."""
    inodes = _socket_inodes(pid)
    found = {"tcp": set(), "udp": set(), "unix": set()}
    for table in filter(Path.exists, (Path("/proc/net", name) for name in ("tcp", "tcp6", "udp", "udp6"))):
        for row in map(str.split, table.read_text().splitlines()[1:]):
            if row[9] in inodes and row[3] == ("0A" if table.name.startswith("tcp") else "07"):
                found[table.name[:3]].add(int(row[1].rpartition(":")[2], 16))
    for row in map(str.split, Path("/proc/net/unix").read_text(errors="replace").splitlines()[1:]):
        if row[6] in inodes and len(row) > 7:
            found["unix"].add(row[7])
    return found

"""A VPN between hosts, as WireGuard and Tailscale present one: a point-to-point device with a /32 and a small MTU."""

import ctypes
import fcntl
import os
import select
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

DEVICE, MTU = "vpn0", 1280
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x1, 0x1000


def address(host: int) -> str:
    return f"100.64.0.{host + 1}"


@contextmanager
def tunnel(names: Sequence[str]) -> Iterator[None]:
    """Meanwhile the hosts of these names have the device, and a process carries its packets past their firewalls."""
    with subprocess.Popen([sys.executable, "-I", "-S", __file__, *names], stdout=subprocess.PIPE) as forwarder:
        try:
            assert select.select([forwarder.stdout], [], [], 60)[0] and forwarder.stdout.readline() == b"ready\n"
            for host, name in enumerate(names):
                lines = f"address add {address(host)}/32 dev {DEVICE}\nlink set {DEVICE} mtu {MTU} up\n"
                lines += f"route add 100.64.0.0/10 dev {DEVICE}"
                subprocess.run(["ip", "-n", name, "-batch", "-"], input=lines, text=True, check=True, timeout=30)
            yield
        finally:
            forwarder.kill()


def _open_device(name: str) -> int:
    with Path("/run/netns", name).open() as space:
        if ctypes.CDLL(None).setns(space.fileno(), 0):
            raise OSError(f"cannot enter host {name}")
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), _IFF_TUN | _IFF_NO_PI))
    return device


def _forward(names: Sequence[str]) -> None:
    """Until nobody reads this process's output any more."""
    devices = {socket.inet_aton(address(host)): _open_device(name) for host, name in enumerate(names)}
    print("ready", flush=True)
    while sys.stdout not in (ready := select.select([sys.stdout, *devices.values()], [], [])[0]):
        for device in ready:
            packet = os.read(device, MTU)
            with suppress(KeyError, OSError):
                os.write(devices[packet[16:20]], packet)


if __name__ == "__main__":
    _forward(sys.argv[1:])

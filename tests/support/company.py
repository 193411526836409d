"""A company's network: certificate authorities below a root, and a real HTTP proxy on loopback."""

import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.security.authority import Authority
from pycoll.runtime.security.certificates import now, write_key, write_public
from support.ports import listening
from support.waiting import until

TINYPROXY = shutil.which("tinyproxy") or shutil.which("tinyproxy", path=Path(sys.executable).parent)
needs_proxy = pytest.mark.skipif(not TINYPROXY, reason="no tinyproxy (make .venv/.stamps/proxy)")
CA = x509.BasicConstraints(True, None)


def certified(subject: str, issuer: Authority | None = None, extension: Any = CA, days: int = 30) -> Authority:
    """A new key with its certificate; by default a root CA."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(subject)
    above, dates = issuer.certificate.subject if issuer else name, (now() - timedelta(9), now() + timedelta(days))
    builder = x509.CertificateBuilder(above, name, key.public_key(), x509.random_serial_number(), *dates)
    return Authority(key, builder.add_extension(extension, True).sign(issuer.key if issuer else key, hashes.SHA256()))


def leaf(party: str, role: str, issuer: Authority) -> Authority:
    return certified(f"CN={party},OU={role}", issuer, x509.BasicConstraints(False, None))


def write_identity(folder: Path, own: Authority, chain: Sequence[Authority], trusted: Sequence[Authority]) -> Path:
    write_key(folder / "key.pem", own.key)
    write_public(folder / "cert.pem", *(each.certificate for each in (own, *chain)))
    write_public(folder / "ca.pem", *(each.certificate for each in trusted))
    return folder


def company_parties(folder: Path, **roles: str) -> Authority:
    """An identity in folder/NAME for each, which trusts only the root. Returns the intermediate CA that has signed."""
    issuing = certified("CN=issuing", root := certified("CN=root"))
    for party, role in roles.items():
        write_identity(folder / party, leaf(party, role, issuing), [issuing], [root])
    return issuing


@dataclass
class Proxy:
    """env: the variables that send a party through it, whatever else its environment has."""

    port: int
    env: dict[str, str]
    log: Path

    def tunnels(self) -> int:
        return self.log.read_text().count("Established connection to host")


@contextmanager
def proxy(folder: Path, allowed_port: int, login: str = "") -> Iterator[Proxy]:
    """A tinyproxy that allows CONNECT to one port. login: the "user:password" that it demands."""
    port, log, settings = free_port(), folder / "proxy.log", folder / "proxy.conf"
    lines = [f"Port {port}", "Listen 127.0.0.1", f"ConnectPort {allowed_port}", "Timeout 600", "LogLevel Connect"]
    settings.write_text("\n".join([*lines, f"BasicAuth {login.replace(':', ' ')}\n" if login else ""]))
    url = f"http://{login}{'@' if login else ''}127.0.0.1:{port}"
    with log.open("w") as out, subprocess.Popen([TINYPROXY, "-d", "-c", settings], stdout=out, stderr=out) as process:
        try:
            until(lambda: process.poll() is not None or port in listening(process.pid)["tcp"])
            assert process.poll() is None, log.read_text()
            yield Proxy(port, {"HTTPS_PROXY": url, "https_proxy": url, "NO_PROXY": "", "no_proxy": ""}, log)
        finally:
            process.kill()

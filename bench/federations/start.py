"""Starts a server and its clients on test hosts, with certificates."""

from __future__ import annotations

import datetime
import ipaddress
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from harness import ROOT
from harness.command import fail
from harness.hosts import Hosts, require_hosts
from harness.launch import ONE_THREAD, python_command
from harness.processes import ProcessTree

from pycoll.security.authority import Authority, new_key
from pycoll.security.certificates import write_key, write_public

FLOWER = ROOT / ".venv-flower" / "bin" / "python"
PORT = 7000  # of the server, on the first host


def issue(folder: Path, clients: int) -> None:
    """Identities for pycoll in folder/server, folder/0, folder/1 and so on."""
    authority = Authority.of_key(new_key(), 1)
    for party, role in (("server", "member"), *((str(client), "client") for client in range(clients))):
        write_key(folder / party / "key.pem", key := new_key())
        write_public(folder / party / "cert.pem", authority.issue(key.public_key(), party, role, 1))
        write_public(folder / party / "ca.pem", authority.certificate)


def issue_for_address(folder: Path, address: str) -> None:
    """gRPC wants a certificate that names the server's address."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.timezone.utc)
    name, day = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "server")]), datetime.timedelta(1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now - day, now + day)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))]), False)
    write_key(folder / "key.pem", key)
    certificate = builder.sign(key, hashes.SHA256())
    for file in ("cert.pem", "ca.pem"):
        write_public(folder / file, certificate)


def run(hosts: Hosts, module: str, job: dict[str, Any], places: Sequence[int], seconds: float) -> dict[str, Any]:
    """What the server of federations.MODULE prints. places: the host of each client."""
    python = str(FLOWER) if module == "flower" else sys.executable
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if module == "flower":
            issue_for_address(folder, hosts.address(0))
        else:
            issue(folder, len(places))
        job = job | {"address": f"{hosts.address(0)}:{PORT}", "tls": str(folder), "clients": len(places)}
        log = stack.enter_context((folder / "log").open("w"))
        variables = dict.fromkeys(name for name in os.environ if "proxy" in name.lower())  # These are removed.
        variables |= ONE_THREAD | {"OPENBLAS_NUM_THREADS": "1"}

        def start(host: int, role: str, given: dict[str, Any]) -> ProcessTree:
            command = hosts.on(
                host, python_command("-m", f"federations.{module}", role, json.dumps(given), python=python)
            )
            options = {"stdout": subprocess.PIPE, "stderr": log, "text": True, "start_new_session": True}
            return stack.enter_context(ProcessTree(command, variables, **options))

        server, until = start(0, "server", job), time.monotonic() + seconds
        listens = hosts.on(0, ["ss", "-Hltn", f"sport = {PORT}"])
        while server.poll() is None and time.monotonic() < until and not subprocess.check_output(listens, timeout=30):
            time.sleep(0.2)  # Flower's clients give up if nobody listens.
        own = {host: [client for client, at in enumerate(places) if at == host] for host in places}
        children = [start(host, "clients", job | {"own": clients}) for host, clients in own.items()]
        while time.monotonic() < until and server.returncode is None and not any(each.poll() for each in children):
            with suppress(subprocess.TimeoutExpired):
                said = server.communicate(timeout=1)[0]
        if server.returncode == 0:
            return json.loads(said.splitlines()[-1])
        sys.exit(f"{module} has failed, or not finished in {seconds:g} s:\n{(folder / 'log').read_text()[-3000:]}")


def check_machine(needs_flower: bool) -> None:
    require_hosts()
    if needs_flower and not FLOWER.exists():
        fail("Flower's environment is missing; `make bench-federated` makes it")

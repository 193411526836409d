"""Starts a server and its clients on test hosts, with certificates."""

import datetime
import ipaddress
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from harness.command import fail
from harness.hosts import Hosts, require_hosts
from harness.launch import ONE_THREAD, python_command
from harness.processes import ProcessTree

from pycoll.runtime.security.authority import Authority, new_key
from pycoll.runtime.security.certificates import write_key, write_public

from . import superlink
from .memory import PeakMemory
from .tasks import Job

FLOWER = superlink.PROGRAMS / "python"
PORT = 7000  # of the server, on the first host


def issue(folder: Path, clients: int) -> None:
    """Identities for pycoll in folder/server, folder/0, folder/1 and so on."""
    authority = Authority.of_key(new_key(), 1)
    for party, role in (("server", "member"), *((str(client), "client") for client in range(clients))):
        write_key(folder / party / "key.pem", key := new_key())
        write_public(folder / party / "cert.pem", authority.issue(key.public_key(), party, role, 1))
        write_public(folder / party / "ca.pem", authority.certificate)


def issue_for_address(folder: Path, address: str) -> None:
    """Flower wants a certificate that names the server's address."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    name, day = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "server")]), datetime.timedelta(1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now - day, now + day)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))]), False)
    write_key(folder / "key.pem", key)
    certificate = builder.sign(key, hashes.SHA256())
    for file in ("cert.pem", "ca.pem"):
        write_public(folder / file, certificate)


def commands(system: str, job: Job, places: Sequence[int]) -> list[tuple[int, list[str]]]:
    """The host and command of each process, the server's first."""
    if system == "superlink":
        nodes = [(host, superlink.node(job, client)) for client, host in enumerate(places)]
        return [(0, superlink.server(job)), *nodes, (0, superlink.submission(job))]
    program = python_command("-m", f"federations.{system}", python=FLOWER if system == "flower" else sys.executable)
    own = {host: [client for client, at in enumerate(places) if at == host] for host in places}
    clients = [(host, [*program, "clients", json.dumps(job | {"own": own[host]})]) for host in own]
    return [(0, [*program, "server", json.dumps(job)]), *clients]


def run(hosts: Hosts, system: str, job: Job, places: Sequence[int], seconds: float) -> dict[str, Any]:
    """The server's result and peak memory. system: "own", "superlink" or "flower". places: each client's host."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if system == "own":
            issue(folder, len(places))
        else:
            issue_for_address(folder, hosts.address(0))
        result, log = folder / "result.json", stack.enter_context((folder / "log").open("a"))
        job = job | {"address": f"{hosts.address(0)}:{PORT}", "clients": len(places)}
        first, *others = commands(system, job | {"folder": str(folder), "result": str(result)}, places)
        variables = dict.fromkeys(name for name in os.environ if "proxy" in name.lower())  # These are removed.
        variables["PYTHONDONTWRITEBYTECODE"] = None  # Otherwise a ClientApp would compile torch in every round.
        variables |= ONE_THREAD | {"OPENBLAS_NUM_THREADS": "1"} | superlink.OFFLINE

        def start(host: int, command: list[str]) -> ProcessTree:
            process = ProcessTree(hosts.on(host, command), variables, stdout=log, stderr=log, start_new_session=True)
            stack.callback(process.end, grace=0)
            return process

        server, until = start(*first), time.monotonic() + seconds
        listens = hosts.on(0, ["ss", "-Hltn", f"sport = {PORT}"])
        while server.poll() is None and time.monotonic() < until and not subprocess.check_output(listens, timeout=30):
            time.sleep(0.2)  # Flower's clients give up if nobody listens.
        children, memory = [start(*other) for other in others], PeakMemory()
        # A SuperLink outlives a failed run, but `flwr run` does not.
        runner = children[-1] if system == "superlink" else server
        while not result.exists() and time.monotonic() < until:
            if runner.poll() is not None or any(each.poll() for each in (server, *children)):
                break
            pids = server.running()  # Finding them costs more than a sample does.
            for _ in range(20):
                memory.sample(pids)
                time.sleep(0.05)
        if result.exists():
            return json.loads(result.read_text()) | memory.peaks
        sys.exit(f"{system} has failed, or not finished in {seconds:g} s:\n{(folder / 'log').read_text()[-3000:]}")


def check_machine(needs_flower: bool) -> None:
    require_hosts()
    if needs_flower and not FLOWER.exists():
        fail("Flower's environment is missing; `make bench-federated` makes it")

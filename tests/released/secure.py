"""The samples of secure jobs: folders of `pycoll keys`, and a deployment that runs with them.

No private key is stored. Each follows from the name of its folder, and `with_private_keys` puts it back.
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from support.federations import NAMES, Alone, Deployment, Waves
from support.secure_jobs import command, well

from pycoll import federated

from . import frozen
from .workloads import KEY

SECRET = "a public phrase for the stored samples of pycoll"
ROLES = {"revoked": "observer", "server": "member"} | dict.fromkeys(NAMES, "client")
POLICY = {
    "join": ["member"],
    "fetch": [],
    "watch": ["observer"],
    "evict": ["party:server"],
    "deny": ["party:revoked"],
    "train": ["member", "client"],
}
POLICY_OPTIONS = {"deny": ["party:Member"], "exact_names": True, "suspend_if_unreadable": False}
METHOD = federated.Method(codec="topk:0.2", optimizer=federated.FedAvgM(0.5))
PRIVACY, DELTA = federated.Local(1.0, 4.0), 1e-5
ROUNDS = 2  # The stored deployment has made so many.
_ISSUED = datetime(2020, 1, 1, tzinfo=UTC)  # The certificates are valid for a century from then.


class Clients(Waves):
    count = 50


def _private_key(folder: Path) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(hashlib.sha256(folder.name.encode()).digest())


def _key_file(folder: Path) -> tuple[Path, bytes]:
    pem = _private_key(folder).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return folder / ("ca-key.pem" if folder.name == "ca" else "key.pem"), pem


def _make(action: str, folder: Path, module: str, *words: Any) -> None:
    with mock.patch(f"pycoll.{module}.new_key", lambda: _private_key(folder)):
        assert command("keys", action, folder, "--days", 36500, *words)[0] == 0


def _issue(folder: Path, role: str) -> None:
    _make(
        "issue", folder, "cli.keys.identities", "--ca", folder.with_name("ca"), "--party", folder.name, "--role", role
    )


def write_keys(keys: Path) -> None:
    with mock.patch("pycoll.runtime.security.authority.now", lambda: _ISSUED):
        _make("ca", keys / "ca", "security.authority_folder")
        for name, role in ROLES.items():
            _issue(keys / name, role)
            if name == "revoked":
                assert command("keys", "revoke", name, "--ca", keys / "ca")[0] == 0
    (keys / "server" / "policy.json").write_text(json.dumps(POLICY) + "\n")
    for file, pem in map(_key_file, keys.iterdir()):
        assert file.read_bytes() == pem, "with_private_keys() would not restore what this release writes"
        file.unlink()


def _signed_by_root(name: str) -> bytes:
    subject, issuer = (x509.Name.from_rfc4514_string(f"CN=sample {each}") for each in (name, "root"))
    key, dates = _private_key(Path(name)).public_key(), (_ISSUED, _ISSUED.replace(year=2200))
    builder = x509.CertificateBuilder(issuer, subject, key, len(name), *dates)
    builder = builder.add_extension(x509.BasicConstraints(True, None), True)
    return builder.sign(_private_key(Path("root")), None).public_bytes(Encoding.PEM)


def write_intermediate(folder: Path, scratch: Path) -> None:
    """Three parties under a CA that a company's root has signed, and an audit log that one of them has signed."""
    keys, parties = scratch / "keys", ("revoked", "member", "denied")
    (keys / "ca").mkdir(parents=True)
    file, pem = _key_file(keys / "ca")
    file.touch(0o600)
    file.write_bytes(pem)
    (keys / "ca" / "ca.pem").write_bytes(_signed_by_root("ca") + _signed_by_root("root"))
    with mock.patch("pycoll.runtime.security.authority.now", lambda: _ISSUED):
        for name in parties:
            _issue(keys / name, "member")
        assert command("keys", "revoke", "revoked", "--ca", keys / "ca")[0] == 0
    for name in parties:
        shutil.copy(keys / "ca" / "crl.pem", keys / name)
        (keys / name / "policy.json").write_text('{"watch": ["party:Acme%2C Inc."], "deny": ["party:denied"]}\n')
    job(PYCOLL_IDENTITY=keys / "member", PYCOLL_AUDIT=scratch / "audit.jsonl").check_returncode()
    shutil.copytree(scratch, folder, ignore=shutil.ignore_patterns("*key.pem", "*.lock"))


def job(*options: Any, **settings: Any) -> subprocess.CompletedProcess[str]:
    """Two ranks that meet and end."""
    program = "import pycoll, socket; socket.gethostname = lambda: 'sample-host'; pycoll.init().barrier()"
    run = [sys.executable, "-m", "pycoll.cli", "run", "--launcher", "env", "-n", "2", *options]
    line = [*run, sys.executable, "-c", program]
    return subprocess.run(line, env=os.environ | settings, capture_output=True, text=True, timeout=300)


def with_private_keys(keys: Path, copy: Path) -> Path:
    for file, pem in map(_key_file, shutil.copytree(keys, copy).iterdir()):
        file.touch(0o600)
        file.write_bytes(pem)
    return copy


def deploy(keys: Path, folder: Path, rounds: int) -> Any:
    """Goes on from the states in the folder, if there are any. Returns the reports and the parameters."""
    settings = {"state": folder / "state", "encrypt": KEY, "host": "127.0.0.1"}
    with Deployment(keys, folder, METHOD, rounds, Clients, **settings) as site:
        site.serve()
        site.join(*NAMES, keeps=True)
        return site.finish(*NAMES)


def deploy_frozen(keys: Path, folder: Path, rounds: int, scale: int = 1) -> Any:
    """The same for a partly frozen model. With another scale, only STATE.frozen has the right frozen weights."""
    clients, federation = frozen.build(Alone(), scale)
    settings = {"state": folder / "state", "host": "127.0.0.1", "parties": NAMES[:2], "least": 2, "audit": None}
    with Deployment(keys, folder, federation.method, rounds, lambda: clients, **settings) as site:
        site.serve()
        site.join(*NAMES[:2])
        return site.finish(*NAMES[:2])


class _Evaluating(Clients):
    metrics = ("error", "recall")

    def evaluate(self, client: int, parameters: Any) -> Any:
        """No client has a recall, so the server's state has a NaN in its report."""
        samples, metrics = super().evaluate(client, parameters)
        return samples, metrics | {"recall": float("nan")}


def deploy_with_stop(keys: Path, folder: Path, rounds: int) -> list[Any]:
    """A longer run is stopped after ROUNDS, and a second one leads to `rounds`.

    Returns the round at which the server's first run has ended, and its final parameters.
    """

    def take_part(name: str) -> None:
        if name == "server":
            role = federated.Server(site.port, identity=keys / name, **site.settings)
        else:
            role = federated.Party(site.address, keys / name, folder / name)
        federation = federated.Federation(_Evaluating(), replace(METHOD, evaluate_every=1), deployment=role)
        federation.run(9, lambda report: report.round + 1 == ROUNDS and federation.stop())
        if (stopped_at := federation.round) < rounds:
            federation.run(rounds - stopped_at)
        print(json.dumps([stopped_at, federation.parameters.tolist()]))

    with Deployment(keys, folder, state=folder / "state", host="127.0.0.1", least=len(NAMES), audit=None) as site:
        for name in "server", *NAMES:
            site.fork(name, lambda name=name: take_part(name))
        well(ends := [site.end(name) for name in ("server", *NAMES)])
        return json.loads(next(line for line in ends[0].stdout.splitlines() if line.startswith("[")))


def deploy_privately(keys: Path, folder: Path, rounds: int) -> tuple[list[int], list[float]]:
    """The same for parties with budgets. Returns the rounds that ran, and the ε of the server and of each party."""
    method, settings = federated.Method(privacy=PRIVACY), {"state": folder / "state", "host": "127.0.0.1"}
    PRIVACY.epsilon(DELTA, 1.0, 1)  # It imports the accountant, once for all forks.

    def take_part(name: str) -> None:
        party = federated.Party(site.address, keys / name, folder / name, budget=100.0)
        federation = federated.Federation(Clients(), method, deployment=party)
        federation.run(rounds)
        print(federation.epsilon(DELTA))

    with Deployment(keys, folder, method, rounds, Clients, least=len(NAMES), audit=None, **settings) as site:
        site.serve()
        for name in NAMES:
            site.fork(name, lambda name=name: take_part(name))
        ends = [site.end(name) for name in ("server", *NAMES)]
        well(ends)
        return [report.round for report in site.reports()], [float(end.stdout.split()[-1]) for end in ends]

"""The samples of secure jobs: folders of `pycoll keys`, and a deployment that runs with them.

No private key is stored. Each follows from the name of its folder, and `with_private_keys` puts it back.
"""

from __future__ import annotations

import hashlib
import json
import shutil
from datetime import datetime, timezone
from pathlib import Path
from typing import Any
from unittest import mock

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from support.federations import NAMES, Deployment, Waves
from support.secure_jobs import command

from pycoll import federated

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
METHOD = federated.Method(codec="topk:0.2", optimizer=federated.FedAvgM(0.5))
ROUNDS = 2  # The stored deployment has made so many.
_ISSUED = datetime(2020, 1, 1, tzinfo=timezone.utc)  # The certificates are valid for a century from then.


class Clients(Waves):
    count = 50


def _private_key(folder: Path) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(hashlib.sha256(folder.name.encode()).digest())


def _key_file(folder: Path) -> tuple[Path, bytes]:
    pem = _private_key(folder).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return folder / ("ca-key.pem" if folder.name == "ca" else "key.pem"), pem


def write_keys(keys: Path) -> None:
    def make(action: str, name: str, module: str, *words: Any) -> None:
        with mock.patch(f"pycoll.{module}.new_key", lambda: _private_key(keys / name)):
            assert command("keys", action, keys / name, "--days", 36500, *words)[0] == 0

    with mock.patch("pycoll.security.authority.now", lambda: _ISSUED):
        make("ca", "ca", "security.authority_folder")
        for name, role in ROLES.items():
            make("issue", name, "cli.keys.identities", "--ca", keys / "ca", "--party", name, "--role", role)
            if name == "revoked":
                assert command("keys", "revoke", name, "--ca", keys / "ca")[0] == 0
    (keys / "server" / "policy.json").write_text(json.dumps(POLICY) + "\n")
    for file, pem in map(_key_file, keys.iterdir()):
        assert file.read_bytes() == pem, "with_private_keys() would not restore what this release writes"
        file.unlink()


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

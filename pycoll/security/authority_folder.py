"""An authority that is kept in a folder, with its key, its revocation list and every certificate that it has signed."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ..errors import InvalidArgument
from . import certificates
from .authority import Authority, new_key, number_of
from .certificates import AUTHORITY, REVOCATIONS, fingerprint, identity_of, write_public

_KEY, _ISSUED = "ca-key.pem", "issued"


class AuthorityFolder:
    """Methods raise InvalidArgument and OSError."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        own, key, parents = certificates.read_key_pair("keys", folder / AUTHORITY, folder / _KEY)
        self.authority = Authority(key, own, tuple(parents))
        if not (folder / REVOCATIONS).exists() and not (folder / _ISSUED).exists():  # Another tool has made this CA.
            write_public(folder / REVOCATIONS, self.authority.revoke([]))
        lists = certificates.read_revocations("keys", folder / REVOCATIONS)
        self.other_lists = [each for each in lists if each.issuer != own.subject]
        if not (own_lists := [each for each in lists if each.issuer == own.subject]):
            raise InvalidArgument(f"keys: {folder / REVOCATIONS} is from a different CA, wanted this one's list in it")
        self.revocations = max(own_lists, key=number_of)

    @staticmethod
    def create(folder: Path, days: float) -> AuthorityFolder:
        if (folder / AUTHORITY).exists():
            raise InvalidArgument(f"keys: {folder} has a {AUTHORITY} already, wanted a new folder")
        authority = Authority.of_key(new_key(), days)
        certificates.write_key(folder / _KEY, authority.key)
        write_public(folder / REVOCATIONS, authority.revoke([]))
        write_public(folder / AUTHORITY, authority.certificate)
        return AuthorityFolder(folder)

    def issued_to(self, party: str, *, revoked: bool = False) -> list[Any]:
        """Its certificates that are not revoked, or those that are; the latest last."""
        paths = sorted((self.folder / _ISSUED).glob("*.pem"), key=lambda path: path.stat().st_mtime_ns)
        every = (certificates.read_certificate("keys", path) for path in paths)
        serials = {each.serial_number for each in self.revocations}
        return [
            each for each in every if identity_of(each).party == party and (each.serial_number in serials) == revoked
        ]

    def keys_of(self, party: str, *, revoked: bool = False) -> set[str]:
        """The fingerprints of the keys in issued_to()."""
        return {fingerprint(each.public_key()) for each in self.issued_to(party, revoked=revoked)}

    def keep(self, certificate: Any) -> None:
        """So that it can be revoked by its party's name."""
        write_public(self.folder / _ISSUED / f"{certificate.serial_number:x}.pem", certificate)

    def revoke(self, revoked: Iterable[Any]) -> None:
        self.revocations = self.authority.revoke([each.serial_number for each in revoked], self.revocations)
        write_public(self.folder / REVOCATIONS, self.revocations, *self.other_lists)

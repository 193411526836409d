"""A CA that is kept in a folder, with its key, its revocation list and every certificate that it has signed."""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ...base.logger import log
from ...errors import InvalidArgument
from . import certificates
from .authority import Authority, new_key
from .certificates import AUTHORITY, REVOCATIONS, fingerprint, identity_of, write_public
from .revocations import Revocations
from .signers import as_signer, check_signatures

_KEY_FILE, _ISSUED_FOLDER = "ca-key.pem", "issued"


class AuthorityFolder:
    """A CA whose key, revocation lists and issued certificates are files in a folder.

    lists: the revocation lists of its crl.pem that are in effect.
    Methods raise InvalidArgument for a missing, damaged or mismatched file, and OSError if one cannot be written.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        own, key, parents = certificates.read_key_pair("keys", folder / AUTHORITY, folder / _KEY_FILE)
        self.authority = Authority(key, own, tuple(parents))
        check_signatures("keys", folder / AUTHORITY, self.authority.chain, self.authority.chain)
        if (
            not (folder / REVOCATIONS).exists() and not (folder / _ISSUED_FOLDER).exists()
        ):  # Another tool has made this CA.
            write_public(folder / REVOCATIONS, self.authority.revoke([]))
        self._read_lists()

    def _read_lists(self) -> None:
        path, signer = self.folder / REVOCATIONS, as_signer(self.authority.certificate)
        self._revocations = Revocations(certificates.read_revocations("keys", path), self.authority.chain)
        self.lists = self._revocations.lists
        check_signatures("keys", path, self.lists, self.authority.chain)  # The next list would sign the damage.
        named = [each for each in self._revocations.kept if each.signer.name == signer.name]
        # A CA that has changed its key takes over the old key's list.
        self._own_lists = [each.signed for each in [each for each in named if each.signer == signer] or named]
        if not self._own_lists:
            raise InvalidArgument(f"keys: {path} is from a different CA, wanted this one's list in it")
        for each in self._revocations.replaced:
            log.warning("keys: in %s, the %s %s", path, each, self._revocations.caveat(each))

    @staticmethod
    def create(folder: Path, days: float) -> AuthorityFolder:
        if (folder / AUTHORITY).exists():
            raise InvalidArgument(f"keys: {folder} has a {AUTHORITY} already, wanted a new folder")
        authority = Authority.of_key(new_key(), days)
        certificates.write_key(folder / _KEY_FILE, authority.key)
        write_public(folder / REVOCATIONS, authority.revoke([]))
        write_public(folder / AUTHORITY, authority.certificate)
        return AuthorityFolder(folder)

    def issued_to(self, party: str, *, revoked: bool = False) -> list[Any]:
        """Returns a party's certificates that are not revoked, or with `revoked` those that are; oldest first."""
        paths = sorted((self.folder / _ISSUED_FOLDER).glob("*.pem"), key=lambda path: path.stat().st_mtime_ns)
        issued = [certificates.read_certificate("keys", path) for path in paths]
        for path, each in zip(paths, issued, strict=True):
            check_signatures("keys", path, [each], self.authority.chain)
        identities = (identity for identity in map(identity_of, issued) if identity.party == party)
        return [identity.certificate for identity in identities if self._revocations.names(identity) == revoked]

    def keys_of(self, party: str, *, revoked: bool = False) -> set[str]:
        """Returns the fingerprints of the keys in issued_to()."""
        return {fingerprint(each.public_key()) for each in self.issued_to(party, revoked=revoked)}

    def keep(self, certificate: Any) -> None:
        """Stores an issued certificate, so that it can be revoked by its party's name."""
        write_public(self.folder / _ISSUED_FOLDER / f"{certificate.serial_number:x}.pem", certificate)

    def revoke(self, revoked: Iterable[Any]) -> None:
        new = self.authority.revoke([each.serial_number for each in revoked], *self._own_lists)
        write_public(self.folder / REVOCATIONS, new, *(each for each in self.lists if each not in self._own_lists))
        self._read_lists()

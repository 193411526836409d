"""Authorizes the peers of a process in a secure job, and rechecks them as policy, revocations and evictions change."""

import threading
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509

from ... import _core
from ...base.logger import log
from ...errors import InvalidArgument
from .audit import AuditLog
from .authority import Authority, number_of
from .certificates import DER, Identity, fingerprint, identity_in, identity_of, moment, now
from .chains import PURPOSES, anchor_of, ders_of
from .credentials import HOLDER, Credentials
from .openssl import openssl_version
from .policy import Policy
from .renewals import Renewals
from .revocation_updates import RevocationUpdates

_VERBS = {"join": "be a member", "fetch": "fetch state", "watch": "watch", "evict": "evict", "train": "train"}
_EXPIRY_WARNING_SHARE = 0.1  # A warning asks for renewal in this last part of a certificate's life.


class Denial(NamedTuple):
    """The reason for refusing a peer. reason: one of a few words, for the audit log. sentence: the full explanation."""

    reason: str
    sentence: str


@dataclass
class _LinkState:
    renewals: Renewals
    reviewed: object = None  # All that the last review of its certificates depended on.


class Guard:
    """Holds a secure process's credentials and policy, and authorizes its peers.

    issuer: the CA that is derived from the job's secret, if the job uses a secret instead of issued certificates.
    folder: where the credentials were read from, if they were.
    """

    def __init__(self, credentials: Credentials, issuer: Authority | None = None, folder: Path | None = None) -> None:
        openssl_version()
        self.context = _core.TlsContext(credentials.der())
        self.credentials, self.policy, self.folder = credentials, Policy(), folder
        self.audit: AuditLog | None = None
        self.evicted: frozenset[str] = frozenset()  # parties
        #: The names of its policy and revocation files, while they cannot be read.
        self.unreadable: frozenset[str] = frozenset()
        #: Called with the reason when this process may no longer be a member.
        self.leave: Callable[[str], object] = lambda _: None
        #: Passes new revocation lists, in DER and concatenated, on to other ranks.
        self.spread: Callable[[bytes], object] = lambda _: None
        self._issuer, self._lock = issuer, threading.RLock()
        self._links: weakref.WeakKeyDictionary[Any, _LinkState] = weakref.WeakKeyDictionary()
        self._revocation_updates = RevocationUpdates()
        self._last_expiry_warning: Any = None  # a certificate, and whether it had expired by then
        self._has_left = False
        # The membership changes that are in the audit log: job, "join" or "loss", and member.
        self.changes: set[tuple[str, str, int]] = set()

    @property
    def identity(self) -> Identity:
        return identity_of(self.credentials.certificate)

    @property
    def certificate(self) -> bytes:
        return self.credentials.certificate.public_bytes(DER)

    @property
    def authority(self) -> str:
        """The fingerprint of the public key of this process's CA."""
        return fingerprint(self.credentials.authority.public_key())

    def denial(self, identity: Identity, actions: Sequence[str]) -> Denial | None:
        """Returns a Denial if `identity` is currently allowed none of `actions`, else None.

        The certificate must have passed a TLS handshake earlier. This checks revocations, evictions and the policy.
        """
        self._revocation_updates.note_peer(identity, self.credentials)
        if self.credentials.revocations.covers(identity):
            return Denial("revoked", f"the certificate of {identity} is revoked")
        if identity.party in self.evicted:
            return Denial("evicted", f"party {identity.party!r} was evicted")
        if not any(self.policy.allows(identity, action) for action in actions):
            lacks_role = actions[0] == "join" and "member" in self.policy.join and identity.role not in self.policy.join
            remedy = "; wanted a certificate that is signed with --role member" * lacks_role
            return Denial("role", f"{identity} may not {_VERBS[actions[0]]}{remedy}")
        return None

    def suspension(self, identity: Identity) -> Denial | None:
        """Returns a Denial while a policy or revocation file is unreadable, since that file might deny the peer.

        The job's current members are exempt, or a typo in the file would end the job.
        """
        if not (unreadable := self.unreadable) or not self.policy.suspend_if_unreadable:
            return None
        # keyrefs() is a snapshot, so the listener's thread does not wait for this lock while it holds its own.
        links = [reference() for reference in self._links.keyrefs()]
        if any(identity.party in self.parties_in(link) for link in (None, *links)):
            return None
        return Denial("unreadable", f"access is suspended until {min(unreadable)} is corrected")

    def exclusion(self) -> str:
        """Returns why this process may not be a member (it is revoked, evicted or denied by the policy), or ""."""
        with self._lock:  # See evict_self().
            denial = self.denial(self.identity, ["join"])
        return denial.sentence if denial else ""

    def objection(self) -> str:
        """Returns why other ranks would refuse a new connection from this process, or "".

        Besides the checks of exclusion() (revocation, eviction, policy), it verifies the certificate's chain and dates.
        """
        flaw = self.credentials.flaw("ssl_client") or self.credentials.flaw("ssl_server")
        return f"the certificate of {self.identity} {flaw}" if flaw else self.exclusion()

    def for_observer(self) -> list[list[str]]:
        """Returns credentials with which a local process of the same user can monitor the job, as Credentials.hex().

        Such a process could read the key or the secret anyway.
        """
        credentials = Credentials.issued_by(self._issuer, "observer") if self._issuer else self.credentials
        return credentials.hex()

    # ---- The audit log

    def record(self, event: str, **facts: Any) -> None:
        if self.audit:
            self.audit.record(event, **facts)

    def record_refusal(self, service: str, address: str, denial: Denial, certificate: bytes) -> None:
        """Logs a refused connection. certificate: the one that the caller has presented, or b""."""
        shown: dict[str, str] = {}
        with suppress(ValueError, x509.InvalidVersion):
            shown = facts_of(identity_in(certificate))
        if self.audit:
            self.audit.record_refusal(denial.reason, service=service, address=address, why=denial.sentence, **shown)

    # ---- Changes. They take effect for members with the next review() or cut_off().

    def renew(self, credentials: Credentials) -> None:
        """Switches to the chain and key of renewed credentials.

        Raises InvalidArgument if the new certificate has another party, role or CA, or if peers would reject it.
        """
        with self._lock:
            former, (certificate, *intermediates) = self.credentials, credentials.chain
            new = replace(former, certificate=certificate, key=credentials.key, intermediates=intermediates)
            if new.chain != former.chain:
                source = f"secure: the new certificate in {self.folder}"
                if certificate.subject != former.certificate.subject or not anchor_of(new.chain, new.authorities):
                    raise InvalidArgument(f"{source} has a different party, role or CA")
                lost = (new.flaw(purpose) for purpose in PURPOSES if not former.flaw(purpose))
                if flaw := credentials.flaw() or new.flaw() or max(lost, default=""):
                    raise InvalidArgument(f"{source} {flaw}")
                self._load(new)
                self.record(
                    "renewal", **facts_of(self.identity), until=moment(credentials.certificate.not_valid_after_utc)
                )
                for link in self._links:
                    link.renew()

    def offer_revocations(self, lists: bytes, *, is_relayed: bool = False) -> str:
        """Queues revocation lists for the next review(), and returns why any are refused, or "".

        lists: in DER, concatenated. is_relayed: they come from another rank.
        """
        return self._revocation_updates.offer(lists, self.credentials, is_relayed=is_relayed)

    def compare_revocations(self, digests: Iterable[str]) -> None:
        """Makes the next review() send this rank's revocation lists to other ranks, if any rank has different lists.

        digests: the Revocations.digest of each rank of a new group.
        """
        if set(digests) != {self.credentials.revocations.digest}:
            self._revocation_updates.is_spread = False

    def set_policy(self, policy: Policy) -> None:
        if policy != self.policy:
            self.policy = policy
            self.record("policy", **policy.facts())

    def evict(self, parties: Iterable[str], by: str) -> None:
        """Bars these parties from the job. by: who has asked for that, for the audit log.

        Raises ValueError for HOLDER, the party of all who have the job's secret, since they could issue themselves a
        certificate under another name.
        """
        with self._lock:
            for party in sorted(set(parties) - self.evicted):
                if party == HOLDER:
                    raise ValueError("holders of the secret are equals, and cannot be evicted")
                self.evicted |= {party}
                self.record("eviction", party=party, by=by)

    def evict_self(self, by: str, confirm: Callable[[], object]) -> None:
        """Evicts this process's own party, and calls confirm() to acknowledge that to `by`, who has asked for it.

        No other thread sees the eviction before confirm() returns, since the process may then end at once.
        """
        with self._lock:
            self.evict([self.identity.party], by)
            confirm()

    def verdicts(self) -> list[str]:
        """Returns the revocation lists in hexadecimal, and then the evicted parties, for another rank's inherit()."""
        lists = *self._revocation_updates.waiting(), *self.credentials.revocations.lists
        return [b"".join(ders_of(lists)).hex(), *sorted(self.evicted)]

    def inherit(self, verdicts: Sequence[str]) -> None:
        revocations, *evicted = verdicts
        if refusal := self.offer_revocations(bytes.fromhex(revocations), is_relayed=True):
            log.warning("secure: a revocation list of another member is refused: %s", refusal)
        self.evict(evicted, "the members")

    # ---- Members

    def add_link(self, link: Any, announced: bytes) -> None:
        """Registers a _core.TcpLink that uses this guard's TLS context, so that review() checks its ranks.

        announced: the certificate that the link's other ranks have pinned for this rank.
        """
        with self._lock:
            self._links.setdefault(link, _LinkState(Renewals(announced)))

    def has_link(self, link: Any) -> bool:
        return link in self._links

    def parties_in(self, link: Any | None) -> list[str]:
        """Returns the parties of a link's ranks, including this process's own."""
        return sorted(
            {self.identity.party, *(identity.party for identity in (_identities_in(link) if link else {}).values())}
        )

    def review(self) -> None:
        """Applies new revocations, rechecks the members, and flushes the audit log. Call it a few times a second."""
        self._revocation_updates.apply(self.credentials, self.spread, self._apply_revocations)
        self.cut_off()
        self._revocation_updates.warn_of_unknown_issuers(self.credentials.revocations)
        self._warn_of_expiry()
        if self.audit:
            self.audit.flush()

    def cut_off(self) -> None:
        """Disconnects the ranks that may no longer be members, which may include this one."""
        with self._lock:
            if (exclusion := self.exclusion()) and not self._has_left:
                self.leave(exclusion)
            self._has_left = bool(exclusion)
            for link, state in self._links.items():
                self._review_link(link, state)

    def _review_link(self, link: Any, state: _LinkState) -> None:
        state.renewals.exchange(link, self.certificate)
        inputs = link.certificate_changes(), self.credentials, self.policy, self.evicted
        if inputs != state.reviewed:
            for rank, identity in _identities_in(link).items():
                if denial := self.denial(identity, ["join"]):
                    link.expel(rank)
                    log.warning("secure: disconnecting a rank: %s", denial.sentence)
                    self.record("expulsion", reason=denial.reason, why=denial.sentence)
            state.reviewed = inputs
        for address, reason, sentence, certificate in link.take_refusals():
            self.record_refusal("data", address, Denial(reason, sentence), certificate)

    def _apply_revocations(self, lists: Sequence[Any]) -> None:
        with self._lock:
            self._load(self.credentials.with_lists(lists))
        for each in lists:
            serials = [f"{entry.serial_number:x}" for entry in each]
            self.record("revocations", number=number_of(each), count=len(serials), latest=serials[-10:])

    def _load(self, credentials: Credentials) -> None:
        self.context.load(credentials.der())
        self.credentials = credentials
        if self.audit:
            self.audit.credentials = credentials

    def _warn_of_expiry(self) -> None:
        certificate = self.credentials.certificate
        begin, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
        stage = certificate, now() > end
        if self._last_expiry_warning != stage and end < now() + _EXPIRY_WARNING_SHARE * (end - begin):
            self._last_expiry_warning = stage
            log.warning(
                "secure: the certificate of %s %s at %s, after which this rank cannot open new connections; put a "
                "renewed certificate in %s",
                *(self.identity, "has expired" if stage[1] else "expires", moment(end), self.folder),
            )


def _identities_in(link: Any) -> dict[int, Identity]:
    return {rank: identity_in(certificate) for rank, certificate in enumerate(link.certificates()) if certificate}


def facts_of(identity: Identity) -> dict[str, str]:
    """Returns an identity's fields for the audit log."""
    return {"party": identity.party, "role": identity.role, "serial": f"{identity.serial:x}"}

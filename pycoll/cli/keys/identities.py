"""The subcommands of `pycoll keys` that create a certificate authority, and issue, revoke and show certificates."""

import argparse
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.x509.oid import NameOID

from ...base.logger import counted
from ...runtime.environment.job_key import warn_of_short_secret
from ...runtime.security import certificates
from ...runtime.security.authority import Authority, new_key, signing_request
from ...runtime.security.authority_folder import AuthorityFolder
from ...runtime.security.certificates import AUTHORITY, CERTIFICATE, KEY, REQUEST, REVOCATIONS, ROLES, write_public
from ...runtime.security.chains import chain_error
from ...runtime.security.rank_guard import Sources, guard_of_caller
from ..error import CommandError

_MAX_VALIDITY_DAYS = 36500


def add_parsers(actions: argparse._SubParsersAction) -> None:
    def action(name: str, act: Callable[[argparse.Namespace], None]) -> Callable[..., Any]:
        parser = actions.add_parser(name, help=act.__doc__, description=act.__doc__)
        parser.set_defaults(act=act)
        return parser.add_argument

    add = action("ca", make_authority)
    add("folder", type=Path, help="folder for the key and certificate")
    add("--days", type=_parse_days, default=3650, help="validity in days (default: 3650)")
    add = action("request", request)
    add("folder", type=Path, help="the folder that the party will use as PYCOLL_IDENTITY")
    add("--party", required=True, metavar="NAME", help="the name to put in the certificate")
    add_to_sign = action("sign", sign)
    add_to_sign("request", type=Path, help=f"a {REQUEST}, or its folder; the results are written beside it")
    add_to_issue = action("issue", issue)
    add_to_issue("folder", type=Path, help="folder for the key and certificate")
    add_to_issue("--party", required=True, metavar="NAME", help="the name to put in the certificate")
    for add in (add_to_sign, add_to_issue):
        add("--ca", type=Path, metavar="FOLDER", help="the CA's folder (default: the CA derived from PYCOLL_SECRET)")
        add(
            "--role",
            type=str.lower,
            choices=ROLES,
            help="member for a job's ranks or a federation's server (default: the party's last role, else client)",
        )
        add("--days", type=_parse_days, default=90, help="validity in days (default: 90)")
        add("--new-key", action="store_true", help="sign even if the party has a certificate for another key")
    add = action("revoke", revoke)
    add("target", metavar="PARTY|FILE", help=f"a party's name, to revoke all its certificates, or one {CERTIFICATE}")
    add("--ca", type=Path, required=True, metavar="FOLDER", help="the CA's folder")
    action("show", show)("folder", type=Path, help="folder for the key and certificate")


def make_authority(args: argparse.Namespace) -> None:
    """create a certificate authority (CA) in a new folder"""
    authority = AuthorityFolder.create(args.folder, args.days).authority
    name = certificates.fingerprint(authority.key.public_key())
    print(f"{args.folder} now holds the CA {name}; keep it away from the job's machines")


def request(args: argparse.Namespace) -> None:
    """create a certificate signing request, and a private key if the folder has none"""
    _write_request(args.folder, args.party)
    print(f"send {args.folder / REQUEST} to the CA; {KEY} stays here")


def sign(args: argparse.Namespace) -> None:
    """issue or renew a certificate from a signing request"""
    path = args.request / REQUEST if args.request.is_dir() else args.request
    csr = certificates.read_request("keys", path)
    if not csr.is_signature_valid:
        raise CommandError(f"{path} is not signed by its own key, wanted a request as `pycoll keys request` writes it")
    party = certificates.check_party("keys", certificates.attribute(csr, NameOID.COMMON_NAME))
    ca_folder, authority = _load_authority(args.ca)
    if ca_folder:
        _check_key(ca_folder, party, certificates.fingerprint(csr.public_key()), is_new=args.new_key)
    role = args.role or _default_role(ca_folder, authority, csr, path.parent / CERTIFICATE)
    certificate = authority.issue(csr.public_key(), party, role, args.days)
    results = {AUTHORITY: authority.chain}
    if ca_folder:
        ca_folder.keep(certificate)
        results[REVOCATIONS] = ca_folder.lists
    for name, public in (results | {CERTIFICATE: (certificate,)}).items():
        write_public(path.parent / name, *public)
    print(f"{path.parent} has {CERTIFICATE}, {' and '.join(results)}: {_describe(certificate)}")


def issue(args: argparse.Namespace) -> None:
    """request and sign in one step, if the CA is on the party's machine"""
    _load_authority(args.ca)  # An invalid CA must fail before the party's folder is created.
    args.request = _write_request(args.folder, args.party)
    sign(args)


def revoke(args: argparse.Namespace) -> None:
    """add certificates to the CA's revocation list"""
    ca_folder, file = AuthorityFolder(args.ca), Path(args.target)
    revoked = [certificates.read_certificate("keys", file)] if file.is_file() else ca_folder.issued_to(args.target)
    if not revoked or chain_error(revoked[:1], [ca_folder.authority.certificate]):
        raise CommandError(f"{args.target} is neither a party with a valid certificate from {args.ca} nor a file")
    ca_folder.revoke(revoked)
    print(f"{counted(len(revoked), 'certificate')} revoked; copy {args.ca / REVOCATIONS} into the parties' folders")


def show(args: argparse.Namespace) -> None:
    """show the identity in a folder, and whether it is valid"""
    credentials = guard_of_caller("keys", Sources(folder=args.folder)).credentials
    if flaw := credentials.flaw():
        raise CommandError(f"the certificate of {certificates.identity_of(credentials.certificate)} {flaw}")
    authority = certificates.fingerprint(credentials.authority.public_key())
    print(f"{_describe(credentials.certificate)}, issued by the CA {authority}")
    if limit := credentials.flaw("ssl_client") or credentials.flaw("ssl_server"):
        print(f"a job's ranks cannot use it, because it {limit}")


def _check_key(ca_folder: AuthorityFolder, party: str, key: str, *, is_new: bool) -> None:
    if key in (valid := ca_folder.keys_of(party)):
        return
    if key in ca_folder.keys_of(party, revoked=True):
        raise CommandError(f"this key of party {party!r} is revoked; wanted a request from a folder without that {KEY}")
    if valid and not is_new:
        raise CommandError(f"party {party!r} has a certificate for another key; if both are its own, add --new-key")


def _default_role(ca_folder: AuthorityFolder | None, authority: Authority, csr: Any, certificate_path: Path) -> str:
    """Returns the role for a request without --role: a renewal keeps its role, and a new party is a client.

    A CA derived from a secret keeps no records, so the role is read from the certificate in the request's folder, if
    this CA has signed that certificate for the same key.
    """
    party = certificates.attribute(csr, NameOID.COMMON_NAME)
    if ca_folder and (former := ca_folder.issued_to(party) or ca_folder.issued_to(party, revoked=True)):
        return certificates.identity_of(former[-1]).role
    if not certificate_path.exists():
        return "client"
    identity = certificates.identity_of(certificates.read_certificate("keys", certificate_path))
    if not ca_folder and identity.party == party and identity.certificate.public_key() == csr.public_key():
        with suppress(InvalidSignature, UnsupportedAlgorithm, TypeError, ValueError):
            identity.certificate.verify_directly_issued_by(authority.certificate)  # It may have expired.
            return identity.role
    return "observer" if identity.role == "observer" else "client"


def _write_request(folder: Path, party: str) -> Path:
    certificates.check_party("keys", party)
    if not (folder / KEY).exists():
        certificates.write_key(folder / KEY, new_key())
    write_public(folder / REQUEST, signing_request(certificates.read_key("keys", folder / KEY), party))
    return folder / REQUEST


def _load_authority(folder: Path | None) -> tuple[AuthorityFolder | None, Authority]:
    if folder:
        ca_folder = AuthorityFolder(folder)
        return ca_folder, ca_folder.authority
    if secret := os.environ.get("PYCOLL_SECRET"):
        warn_of_short_secret(secret)
        return None, Authority.of_secret(secret)
    raise CommandError("there is no CA to sign with; wanted --ca FOLDER, or PYCOLL_SECRET")


def _describe(certificate: Any) -> str:
    return f"{certificates.identity_of(certificate)} until {certificates.moment(certificate.not_valid_after_utc)}"


def _parse_days(text: str) -> float:
    try:
        days = float(text)
    except ValueError:
        days = 0
    if not 0 < days <= _MAX_VALIDITY_DAYS:
        raise argparse.ArgumentTypeError(f"{text}: wanted a number of days above 0, and at most {_MAX_VALIDITY_DAYS}")
    return days

"""Lets the ranks of a new group agree on a key, if neither the user nor a launcher has given them one."""

import hashlib
import secrets
import socket
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import cache
from typing import Any

from ...base.logger import log
from ...base.threads import PerProcess
from ...errors import TransportError
from ..control.server import PEER_TIMEOUT, Acceptor
from ..control.sockets import bind_local, call_local
from ..environment import launcher
from ..environment.job_key import warn_of_short_secret
from ..environment.settings import Settings
from ..security.key import Key, draw, user_key
from ..security.user_key import key_file
from .rendezvous import MpiRendezvous, Rendezvous

_USER_SET_KEY = "given"  # in place of a fingerprint, which would let a weak secret be guessed

#: The last key that this process agreed on. Its later groups keep it, since they share its monitor.
_agreed_key: PerProcess[list[Key]] = PerProcess(lambda _: None)


class KeyAgreement:
    """One rank's side of agreeing on the job's key while a group is formed.

    The caller sends `fingerprint` to all ranks in the first allgather. finish() then updates `key` in place.
    """

    def __init__(self, key: Key) -> None:
        self._key = key
        self._candidate_key = key if key.is_drawn else next(iter(_agreed_key.get(list)), Key())
        self.fingerprint = _USER_SET_KEY if key.guard or key.kind == "given" else _fingerprint(self._candidate_key)

    def finish(self, rendezvous: Rendezvous, settings: Settings, facts: list[dict[str, Any]], mpi: Any | None) -> None:
        """Completes the key agreement, and stores the job's key in this rank's Key object. Collective.

        facts: what each rank has sent in the first allgather.
        mpi: the _mpi.Link, if MPI carries the group's data.

        Raises TransportError if rank 0 cannot hand out a new key. If the ranks still have different keys afterwards,
        that is reported when their TCP link is connected.
        """
        key, machines = self._key, {fact["network"] or fact["node"] for fact in facts}
        plaintext = None if key.encrypts else rendezvous
        if mpi and mpi.size == rendezvous.size:  # A store would show the key to whoever asks.
            plaintext = MpiRendezvous(launcher.load_mpi(), mpi.handle, settings.timeout)
        is_local = len(machines) == len({fact["user"] for fact in facts}) == 1
        self._adopt_common_key(rendezvous, [fact["key"] for fact in facts], is_local=is_local, plaintext=plaintext)
        if rendezvous.world_rank(rendezvous.rank) == 0 and not key.is_drawn:
            warn_of_short_secret(key.secret, str(key_file()) if key.kind == "user" else "PYCOLL_SECRET")
        if rendezvous.rank == 0 and mpi and key.encrypts and len(machines) > 1:
            _warn_of_mpi()

    def _adopt_common_key(
        self, rendezvous: Rendezvous, fingerprints: Sequence[str], *, is_local: bool, plaintext: Rendezvous | None
    ) -> None:
        """Adopts the key that all ranks will use.

        fingerprints: each rank's `fingerprint`.
        is_local: all ranks belong to one user on one machine.
        plaintext: an unencrypted channel over which a key may be sent, because the user has chosen to send the job's
            data unencrypted too; else None.
        """
        # The rendezvous may have supplied the key by now.
        if self.fingerprint == _USER_SET_KEY or (rendezvous.proves_key and self._key.is_drawn):
            return
        if self.fingerprint and set(fingerprints) == {self.fingerprint}:
            agreed = self._candidate_key
        elif _USER_SET_KEY not in fingerprints and is_local:
            agreed = _share_key_locally(rendezvous)
        elif _USER_SET_KEY not in fingerprints and plaintext:
            agreed = _share_key_over(plaintext)
        else:
            agreed = self._key if self._key.kind == "user" else user_key()
        self._key.adopt(agreed)
        _agreed_key.get(list)[:] = [Key(agreed.secret, agreed.kind)]


@cache
def _warn_of_mpi() -> None:
    log.warning(
        "init: MPI carries data between machines without encryption; PYCOLL_TRANSPORT=tcp encrypts them, and "
        "PYCOLL_SECURE=0 accepts plaintext"
    )


def _fingerprint(key: Key) -> str:
    return key.secret and hashlib.sha256(key.secret.encode()).hexdigest()


def _share_key_locally(rendezvous: Rendezvous) -> Key:
    """Returns a new key, which rank 0 hands out over a Unix socket that admits only processes of the same user.

    The key is not sent over the rendezvous, which other users may be able to read.
    """
    key, name, trouble = draw(), f"pycoll-key-{secrets.token_hex(8)}", ""
    if rendezvous.size == 1:
        return key
    with ExitStack() as stack:
        try:
            if rendezvous.rank == 0:
                offer = Acceptor(bind_local(name), lambda rank, _: rank.send(key.secret.encode(), socket.MSG_DONTWAIT))
                stack.callback(offer.close)
        except (OSError, TransportError) as error:
            trouble = f"cannot offer the job's key: {error}"
        name = rendezvous.allgather(name.encode())[0].decode()
        if rendezvous.rank:
            key.secret, trouble = "", "got no key from rank 0, wanted one user or the same PYCOLL_SECRET on all ranks"
            with suppress(OSError), call_local(name, 4 * PEER_TIMEOUT) as local:
                key.secret = local.recv(256).decode()
                trouble = "" if key.secret else trouble
        for rank, reported in enumerate(rendezvous.allgather(trouble.encode())):
            if message := trouble if rank == rendezvous.rank else reported.decode():
                raise TransportError(f"init: rank {rendezvous.world_rank(rank)} {message}")
    return key


def _share_key_over(plaintext: Rendezvous) -> Key:
    """Agrees on a key over an unencrypted rendezvous, and returns it.

    If all ranks have the same per-user key, that key is used and never sent. Otherwise rank 0 generates and sends one.
    """
    own = user_key()
    if len(set(plaintext.allgather(_fingerprint(own).encode()))) == 1:
        return own
    return Key(plaintext.allgather(b"" if plaintext.rank else draw().secret.encode())[0].decode(), "drawn")

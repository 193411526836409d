"""A client's side of one round of secure aggregation. Its keys and seeds are new in every round."""

import math
import os
import struct
from collections.abc import Collection, Iterable, Mapping

import numpy as np

from ...errors import Error, InvalidArgument
from ..ranges import check_fraction
from . import mask, shamir
from .mask import KEY_BYTES, X25519PrivateKey

LEAST = 2  # the fewest clients in a sum, since the sum of one client would reveal its vector


def threshold_of(survivors: float, clients: int) -> int:
    """Returns how many clients must stay to the end: the fraction `survivors` of them, rounded up."""
    return max(LEAST, math.ceil(check_fraction("secure aggregation", "survivors", survivors) * clients - 1e-9))


def pair_purpose(round: int, one: int, other: int) -> bytes:
    """Returns the key derivation label for the mask seed that two clients share, which is the same for both."""
    return b"mask" + struct.pack("<3q", round, min(one, other), max(one, other))


class Participant:
    """A client in a secure sum. Call advertise(), share(), receive(), masked() and reveal() in order, once each."""

    def __init__(self, client: int, round: int, survivors: float) -> None:
        self.client, self.round = client, round
        self._survivor_fraction = check_fraction("secure aggregation", "survivors", survivors)
        self._sealing_private_key, self._masking_private_key = X25519PrivateKey.generate(), X25519PrivateKey.generate()
        self._self_seed = os.urandom(KEY_BYTES)
        self._directory: dict[int, bytes] = {}
        self._peers: list[int] = []
        self._shares: dict[int, bytes] = {}
        self._secrets: dict[int, bytes] = {}  # the secret agreed with each peer, from which sealing keys are derived
        self._completed_steps: set[str] = set()

    def advertise(self) -> bytes:
        """Returns two public keys: for sealing shares, and for agreeing on masks."""
        return (
            self._sealing_private_key.public_key().public_bytes_raw()
            + self._masking_private_key.public_key().public_bytes_raw()
        )

    def share(self, directory: Mapping[int, bytes]) -> dict[int, bytes]:
        """Returns encrypted Shamir shares of this client's mask key and self-mask seed, for each other client.

        directory: all clients' public keys from advertise(), by client.
        """
        if directory.get(self.client) != self.advertise():
            raise InvalidArgument(f"secure aggregation: the directory has another key for client {self.client}")
        if len(set(directory.values())) < len(directory):
            raise InvalidArgument("secure aggregation: two clients of the directory have the same keys")
        self._directory = dict(directory)
        self.threshold = threshold_of(self._survivor_fraction, len(directory))
        if self.threshold > len(directory):
            raise shamir.TooFewShares(f"secure aggregation: {len(directory)} clients, wanted at least {self.threshold}")
        self._check_first_call("share")
        keys = shamir.split(self._masking_private_key.private_bytes_raw(), self.threshold, directory)
        seeds = shamir.split(self._self_seed, self.threshold, directory)
        self._shares[self.client] = keys[self.client] + seeds[self.client]
        return {
            peer: mask.seal(
                self._share_encryption_key(self.client, peer),
                keys[peer] + seeds[peer],
                self._share_label(self.client, peer),
            )
            for peer in directory
            if peer != self.client
        }

    def receive(self, sealed: Mapping[int, bytes]) -> None:
        """Decrypts and stores the other clients' shares, by sender.

        A client that sent none takes no part in the sum.
        """
        if len(sealed) + 1 < self.threshold:
            raise shamir.TooFewShares(
                f"secure aggregation: {len(sealed) + 1} clients, wanted at least {self.threshold}"
            )
        for sender, box in sealed.items():
            self._shares[sender] = mask.open_sealed(
                self._share_encryption_key(sender, self.client), box, self._share_label(sender, self.client)
            )
        self._peers = sorted(sealed)

    def lacks(self, senders: Iterable[int]) -> list[int]:
        """Returns the senders whose shares are not stored; receive() stops at the first that fails to decrypt."""
        return [sender for sender in senders if sender not in self._shares]

    def masked(self, vector: np.ndarray) -> np.ndarray:
        """Adds this client's masks to a uint32 or uint64 vector in place, and returns it."""
        self._check_first_call("mask")
        masks = [(self._self_seed, 1)]
        for peer in self._peers:
            secret = mask.agree(self._masking_private_key, self._directory[peer][KEY_BYTES:])
            seed = mask.key_for(secret, pair_purpose(self.round, self.client, peer))
            masks.append((seed, 1 if self.client < peer else -1))
        mask.add_masks(vector, masks)
        return vector

    def reveal(self, survivors: Collection[int]) -> dict[int, bytes]:
        """Returns a share for each client: of a survivor's self-mask seed, or of a dropout's mask key.

        It never reveals both shares of one client, and answers only once, since the two secrets together would unmask
        that client's vector.
        """
        left = len(self._shares.keys() & set(survivors))  # Non-members add nothing that hides a vector.
        if left < self.threshold or self.client not in survivors:
            raise shamir.TooFewShares(f"secure aggregation: {left} clients are left, wanted at least {self.threshold}")
        self._check_first_call("reveal")
        size = shamir.SHARE_BYTES
        return {peer: s[size:] if peer in survivors else s[:size] for peer, s in self._shares.items()}

    def _check_first_call(self, step: str) -> None:
        # Two vectors under the same masks would reveal their difference. Answers to two lists of survivors could reveal
        # both secrets of a client.
        if step in self._completed_steps:
            raise Error(f"secure aggregation: client {self.client} was asked twice to {step} in round {self.round}")
        self._completed_steps.add(step)

    def _share_encryption_key(self, sender: int, receiver: int) -> bytes:
        peer = receiver if sender == self.client else sender
        if peer not in self._secrets:  # one agreement for both directions, which differ in purpose
            self._secrets[peer] = mask.agree(self._sealing_private_key, self._directory[peer][:KEY_BYTES])
        return mask.key_for(self._secrets[peer], self._share_label(sender, receiver))

    def _share_label(self, sender: int, receiver: int) -> bytes:
        return b"share" + struct.pack("<3q", self.round, sender, receiver)

"""The server's side of one round of secure aggregation: sums vectors, takes off the masks that did not cancel."""

from collections.abc import Mapping

import numpy as np

from . import mask, shamir
from .mask import KEY_BYTES, X25519PrivateKey
from .participant import pair_purpose, threshold_of


class Collector:
    """The server's state in a secure sum: add() each masked vector, then call total().

    directory: the public keys of all clients that advertised them.
    """

    def __init__(self, round: int, survivors: float, directory: Mapping[int, bytes]) -> None:
        self.round, self.directory = round, dict(directory)
        self.threshold = threshold_of(survivors, len(directory))
        self.survivors: list[int] = []
        self._sum: np.ndarray | None = None

    def require(self, clients: int) -> None:
        """Raises TooFewShares if this many clients are below the threshold, so that the round cannot succeed."""
        if clients < self.threshold:
            raise shamir.TooFewShares(f"secure aggregation: {clients} clients, wanted at least {self.threshold}")

    def add(self, client: int, vector: np.ndarray) -> None:
        """Adds a client's masked vector, uint32[count] or uint64[count], to the sum."""
        self.survivors.append(client)
        if self._sum is None:
            self._sum = vector.copy()
        else:
            self._sum += vector

    def total(self, members: list[int], shares: Mapping[int, Mapping[int, bytes]]) -> np.ndarray:
        """Returns the sum of the added vectors, with all masks removed.

        Raises TooFewShares if too few clients have survived or revealed their shares, or the shares do not fit
        together.
        members: the clients whose shares were distributed, and for which all clients therefore added pairwise masks.
        shares: shares[holder][owner] is the share of `owner`'s secret that the survivor `holder` has revealed.
        """
        self.require(len(self.survivors))
        assert self._sum is not None
        masks = [(self._reconstruct_secret(client, shares), -1) for client in self.survivors]
        for dropout in sorted(set(members) - set(self.survivors)):
            key = X25519PrivateKey.from_private_bytes(self._reconstruct_secret(dropout, shares))
            for client in self.survivors:
                secret = mask.agree(key, self.directory[client][KEY_BYTES:])
                seed = mask.key_for(secret, pair_purpose(self.round, client, dropout))
                masks.append((seed, -1 if client < dropout else 1))
        mask.add_masks(self._sum, masks)
        return self._sum

    def _reconstruct_secret(self, client: int, shares: Mapping[int, Mapping[int, bytes]]) -> bytes:
        return shamir.join(
            {holder: given[client] for holder, given in shares.items() if client in given}, self.threshold
        )

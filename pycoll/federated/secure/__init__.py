"""Secure aggregation: the server learns the sum of the clients' vectors, but nothing about any single one.

Bonawitz et al. 2017, "Practical secure aggregation for privacy-preserving machine learning", figure 4, against an
honest-but-curious server. `Participant` is a client's side of a round, `Collector` the server's; neither communicates.

Each round has fresh keys, and four steps:

1. Each client sends two X25519 public keys, which the server distributes.
2. Each client splits its mask key and its self-mask seed into Shamir shares modulo 2^256 + 297. It encrypts a pair of
   shares for each other client with ChaCha20-Poly1305.
3. Each client converts update * samples to integers modulo 2^32 or 2^64. It adds its self-mask, and pairwise masks that
   cancel in the sum. Masks come from AES-256-CTR, seeded by HKDF-SHA256.
4. The clients reveal shares of each survivor's self-mask seed and of each dropout's mask key, never both. The server
   removes the remaining masks.

The result is the exact sum of the rounded values. With 20 clients, a range of 1024 and 32 bits, the resolution is
2^-15. With n clients, each generates n model-sized masks, and sends about 150 n bytes of shares. The server generates
one mask per survivor, and another per pair of survivor and dropout.
"""

from .collector import Collector
from .fixed_point import FixedPoint
from .participant import Participant
from .shamir import TooFewShares

__all__ = ["Collector", "FixedPoint", "Participant", "TooFewShares"]

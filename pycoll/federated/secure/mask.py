"""Masks for secure aggregation: key agreement, expanding a seed into uniform integers, and encrypting shares.

The primitives are those of the package `cryptography`: X25519, HKDF-SHA256, AES-256-CTR, ChaCha20-Poly1305.
"""

from collections.abc import Iterable

import numpy as np

try:
    from cryptography.exceptions import InvalidTag as InvalidTag
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
    from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF
except ImportError as error:
    raise ImportError("secure aggregation needs the package cryptography: pip install cryptography") from error

KEY_BYTES = 32
_CHUNK = 1 << 17  # bytes: enough to amortize a call, while zeros, mask and numbers fit in a core's cache
_ZEROS = bytes(_CHUNK)


def agree(private_key: X25519PrivateKey, public_key: bytes) -> bytes:
    """Returns the 32-byte X25519 secret shared with the owner of a public key. Use it only through key_for()."""
    return private_key.exchange(X25519PublicKey.from_public_bytes(public_key))


def key_for(secret: bytes, purpose: bytes) -> bytes:
    """Derives from a secret a 32-byte key for one purpose."""
    return HKDF(hashes.SHA256(), KEY_BYTES, salt=None, info=b"pycoll federated 2 " + purpose).derive(secret)


def add_masks(vector: np.ndarray, masks: Iterable[tuple[bytes, int]]) -> None:
    """Adds sign * the seed's mask to the vector for each (seed, sign), in place and modulo 2^bits.

    A mask is the key stream of AES-256 in counter mode, counted from 0, as little-endian integers; it is the generator
    of Bonawitz et al. A seed is used for one vector only. All masks are added to one cache-sized chunk of the vector
    before the next chunk is touched.

    vector: uint32 or uint64, contiguous.
    masks: pairs of a seed and a sign, which is 1 or -1.
    """
    streams = [
        (Cipher(algorithms.AES(seed), modes.CTR(bytes(16))).encryptor(), np.add if sign > 0 else np.subtract)
        for seed, sign in masks
    ]
    scratch = np.empty(_CHUNK, np.uint8)
    step = _CHUNK // vector.itemsize
    for begin in range(0, vector.size, step):
        part = vector[begin : begin + step]
        zeros, output = memoryview(_ZEROS)[: part.nbytes], scratch[: part.nbytes].data
        mask = scratch[: part.nbytes].view(vector.dtype.newbyteorder("<"))
        for stream, operation in streams:
            stream.update_into(zeros, output)
            operation(part, mask, out=part)


def seal(key: bytes, message: bytes, associated_data: bytes) -> bytes:
    """Encrypts a message, and authenticates it together with `associated_data`. A key seals only one message."""
    return ChaCha20Poly1305(key).encrypt(bytes(12), message, associated_data)


def open_sealed(key: bytes, sealed: bytes, associated_data: bytes) -> bytes:
    """Decrypts a message. Raises cryptography's InvalidTag if it, or its associated data, was changed."""
    return ChaCha20Poly1305(key).decrypt(bytes(12), sealed, associated_data)

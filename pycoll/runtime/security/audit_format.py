"""The format of an audit log's lines, and of its head file, which records the last line to reveal truncation.

See docs/stability.md.
"""

import base64
import hashlib
import json
from pathlib import Path
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

VERSION = 1
SIGNING_ROLES = ("member", "admin")
DRAWN = "drawn"  # the owner of a log whose jobs each had a key of their own
FIRST_HASH = b"0" * 64  # the previous hash of the first line
HASH_FIELD, LINE_END, SIGNATURE_FIELD = b',"hash":"', b'"}\n', b',"signature":"'
TAIL_BYTES = len(HASH_FIELD) + len(FIRST_HASH) + len(LINE_END)
#: What a signature covers begins with one of these, so that no line of a log can serve as its head.
CHECKPOINT, HEAD = b"pycoll audit checkpoint\n", b"pycoll audit head\n"


def head_of(log: Path) -> Path:
    return log.with_name(log.name + ".head")


def body_of(fields: dict[str, Any]) -> bytes:
    """Returns the fields as a JSON object in ASCII, without its closing brace."""
    return json.dumps(fields, separators=(",", ":"), default=str).encode()[:-1]


def hash_of(previous: bytes, body: bytes) -> bytes:
    return hashlib.sha256(previous + body).hexdigest().encode()


def text_of(data: bytes) -> str:
    return base64.b64encode(data).decode()


def signed(key: Any, context: bytes, body: bytes) -> bytes:
    """Returns `body` (from body_of()) with a signature field appended. The signature covers `context` and `body`."""
    return body + SIGNATURE_FIELD + base64.b64encode(key.sign(context + body, *_scheme_of(key))) + b'"'


def is_signed(public_key: Any, context: bytes, signed_body: bytes) -> bool:
    body, _, signature = signed_body.rpartition(SIGNATURE_FIELD)
    try:
        public_key.verify(base64.b64decode(signature[:-1], validate=True), context + body, *_scheme_of(public_key))
    except InvalidSignature, ValueError:
        return False
    return True


def _scheme_of(key: Any) -> tuple[Any, ...]:
    if isinstance(key, rsa.RSAPrivateKey | rsa.RSAPublicKey):
        return padding.PKCS1v15(), hashes.SHA256()
    if isinstance(key, ec.EllipticCurvePrivateKey | ec.EllipticCurvePublicKey):
        return (ec.ECDSA(hashes.SHA256()),)
    return ()

"""What travels between the server and its clients: numbers and bytes, and nothing that is unpickled."""

import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum, IntFlag
from typing import Any

import numpy as np

from ..errors import TransportError

CONFIG, HEADER, COMMON = -3, -2, -1  # keys of a message's parts; what is for one client has its number
NOTHING = np.empty(0, np.uint8)
# In a reply's samples: the client has left the round; its update had elements that are not finite.
DROPPED, REFUSED = -1, -2
# Its privacy limits forbid the round; its vector is beyond the range of a secure sum; only vector * weight is.
DECLINED, OUT_OF_RANGE, TOO_HEAVY = -3, -4, -5


class Kind(IntEnum):
    STOP = 0  # the final parameters; answered once a rank
    PLAIN = 1  # the parameters; a vector
    KEYS = 2  # nothing; public keys
    SHARES = 3  # everybody's public keys; sealed shares by receiver
    MASKED = 4  # the parameters, and sealed shares by sender; a masked vector
    UNMASK = 5  # who sent one; shares by owner


class Topic(IntEnum):
    """What the vector is that a client sends, plain or in a secure sum."""

    UPDATE = 0
    METRICS = 1
    LABELS = 2


class Form(IntFlag):
    """How a request's parameters, and the vector that answers it, are laid out."""

    UNROUNDED = 1  # The parameters bypass the method's downlink.
    SUMMARIES = 2  # Metrics come with their states, and the metrics of its training precede an update.


@dataclass
class Request:
    kind: Kind
    round: int
    clients: dict[int, np.ndarray]
    common: np.ndarray  # what is for all its clients
    topic: Topic = Topic.UPDATE
    form: Form = Form(0)  # noqa: RUF009
    config: bytes = b""  # JSON

    def encode(self) -> np.ndarray:
        """The request as uint8[bytes]."""
        header = np.array([self.kind, self.round, self.topic | self.form << 8], np.int64)
        config = {CONFIG: self.config} if self.config else {}
        return pack({HEADER: header, COMMON: self.common, **self.clients, **config})

    @classmethod
    def decode(cls, message: np.ndarray) -> Request:
        """The inverse of encode(), without a copy. Raises TransportError."""
        parts = unpack(message)
        kind, round, topic = parts.pop(HEADER).view(np.int64).tolist()
        common, config = parts.pop(COMMON), parts.pop(CONFIG, NOTHING).tobytes()
        return cls(Kind(kind), round, parts, common, Topic(topic & 255), Form(topic >> 8), config)

    def reply(self, client: int, samples: int = DROPPED, why: str = "") -> Reply:
        return Reply(self.kind, self.round, client, samples, topic=self.topic, why=why)

    def is_answered_by(self, reply: Reply) -> bool:
        return (reply.kind, reply.round, reply.topic) == (self.kind, self.round, self.topic)


@dataclass
class Reply:
    """body: uint8[bytes], or what numpy.asarray() makes that of.

    why: does not travel. The server's end has made the reply in a client's place, and ends a sentence about it so.
    """

    kind: Kind
    round: int
    client: int
    samples: int = DROPPED
    body: Any = field(default_factory=lambda: NOTHING)
    topic: Topic = Topic.UPDATE
    why: str = ""

    def encode(self) -> np.ndarray:
        """The reply as uint8[bytes]."""
        header = np.array([self.kind, self.round, self.client, self.samples, self.topic], np.int64)
        return pack({HEADER: header, COMMON: self.body})

    @classmethod
    def decode(cls, message: np.ndarray) -> Reply:
        """The inverse of encode(), without a copy. Raises TransportError."""
        parts = unpack(message)
        kind, round, client, samples, topic = parts[HEADER].view(np.int64).tolist()
        return cls(Kind(kind), round, client, samples, parts[COMMON], Topic(topic))


def pack(blobs: Mapping[int, bytes | np.ndarray]) -> np.ndarray:
    """Bytes by number as uint8: how many, number and length of each (int64), then the bytes."""
    views = {key: _view(blob) for key, blob in blobs.items()}
    table = [n for key, view in views.items() for n in (key, view.size)]
    return np.concatenate([np.array([len(views), *table], np.int64).view(np.uint8), *views.values()])


def unpack(packed: np.ndarray) -> dict[int, np.ndarray]:
    """The inverse of pack(), without a copy. Raises TransportError."""
    return dict(_blobs(np.asarray(packed, np.uint8)))


def _blobs(packed: Any) -> Iterator[tuple[int, np.ndarray]]:
    try:
        (count,) = struct.unpack_from("<q", packed)
        table = struct.unpack_from(f"<{2 * count}q", packed, 8) if 0 <= count <= packed.size else None
    except struct.error:
        table = None
    if table is None or min(table[1::2], default=0) < 0 or 8 + 16 * count + sum(table[1::2]) != packed.size:
        raise TransportError(f"a message of {packed.size} bytes has no table of its parts")
    begin = 8 + 16 * count
    for key, bytes in zip(table[::2], table[1::2], strict=True):
        yield key, packed[begin : begin + bytes]
        begin += bytes


def _view(blob: bytes | np.ndarray) -> np.ndarray:
    return np.frombuffer(blob, np.uint8) if isinstance(blob, bytes) else blob.reshape(-1).view(np.uint8)

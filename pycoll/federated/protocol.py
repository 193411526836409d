"""The messages between the server and its clients, which hold numbers and bytes, and nothing that is unpickled."""

import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum, IntFlag
from typing import Any

import numpy as np

from ..errors import TransportError

CONFIG, HEADER, COMMON = -3, -2, -1  # keys of a message's parts; a client's own part has its number as key
NOTHING = np.empty(0, np.uint8)
# Status codes that a reply has in place of its samples. DROPPED: the client has left the round. REFUSED: its update
# had elements that are not finite.
DROPPED, REFUSED = -1, -2
# DECLINED: its privacy limits forbid the round. OUT_OF_RANGE: its vector exceeds the range of a secure sum.
# TOO_HEAVY: only vector * weight exceeds that range.
DECLINED, OUT_OF_RANGE, TOO_HEAVY = -3, -4, -5


class Kind(IntEnum):
    """The protocol step of a message. Each comment names the content of the request, and then that of the reply."""

    STOP = 0  # the final parameters; one acknowledgement from each rank
    PLAIN = 1  # the parameters; a vector
    KEYS = 2  # nothing; public keys
    SHARES = 3  # everybody's public keys; sealed shares by receiver
    MASKED = 4  # the parameters, and sealed shares by sender; a masked vector
    UNMASK = 5  # the clients that sent a masked vector; shares by owner


class Topic(IntEnum):
    """The content of the vector that a client sends, plain or in a secure sum."""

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
    common: np.ndarray  # the part that all its clients get
    topic: Topic = Topic.UPDATE
    form: Form = Form(0)  # noqa: RUF009
    config: bytes = b""  # JSON

    def encode(self) -> np.ndarray:
        """Returns the request as uint8[bytes]."""
        header = np.array([self.kind, self.round, self.topic | self.form << 8], np.int64)
        config = {CONFIG: self.config} if self.config else {}
        return pack({HEADER: header, COMMON: self.common, **self.clients, **config})

    @classmethod
    def decode(cls, message: np.ndarray) -> Request:
        """Parses the result of encode(), without a copy. Raises TransportError if its table of parts is malformed."""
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
    """One client's answer to a Request.

    body: uint8[bytes], or an object that numpy.asarray() turns into that.
    why: the reason that a client gave no valid answer, phrased to follow the client's name in a message. It is set only
        in a reply that the server creates in that client's place, and is never sent.
    """

    kind: Kind
    round: int
    client: int
    samples: int = DROPPED
    body: Any = field(default_factory=lambda: NOTHING)
    topic: Topic = Topic.UPDATE
    why: str = ""

    def encode(self) -> np.ndarray:
        """Returns the reply as uint8[bytes]."""
        header = np.array([self.kind, self.round, self.client, self.samples, self.topic], np.int64)
        return pack({HEADER: header, COMMON: self.body})

    @classmethod
    def decode(cls, message: np.ndarray) -> Reply:
        """Parses the result of encode(), without a copy. Raises TransportError if its table of parts is malformed."""
        parts = unpack(message)
        kind, round, client, samples, topic = parts[HEADER].view(np.int64).tolist()
        return cls(Kind(kind), round, client, samples, parts[COMMON], Topic(topic))


def pack(blobs: Mapping[int, bytes | np.ndarray]) -> np.ndarray:
    """Packs numbered byte strings into a uint8 array: their count, each one's number and length (int64), the bytes."""
    views = {key: _view(blob) for key, blob in blobs.items()}
    table = [n for key, view in views.items() for n in (key, view.size)]
    return np.concatenate([np.array([len(views), *table], np.int64).view(np.uint8), *views.values()])


def unpack(packed: np.ndarray) -> dict[int, np.ndarray]:
    """Splits the result of pack() into its parts, without a copy. Raises TransportError if it is malformed."""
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

"""The messages of one round of secure aggregation, which carry the steps of secure.Participant and secure.Collector."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator

import numpy as np

from ...errors import InvalidArgument, TransportError
from .. import secure
from ..method import Secure
from ..protocol import NOTHING, OUT_OF_RANGE, TOO_HEAVY, Kind, Reply, pack, unpack
from . import TooFewShares, mask, shamir

#: ask(kind, clients, common): the replies of those who answered in time, as they come.
Ask = Callable[[Kind, dict[int, np.ndarray], np.ndarray], Iterable[Reply]]
#: refuse(client, why), where `why` ends a sentence about the client.
Refuse = Callable[[int, str], object]

_KEYS_BYTES, _SEALED_BYTES = 2 * mask.KEY_BYTES, 2 * shamir.SHARE_BYTES + 16  # The last 16 are the seal's tag.
_WIDE_FLAG_KEY = -1  # An empty part with this key among a client's sealed shares asks for the widened fixed point.


class Unreadable(TransportError):
    """Raised if a client cannot decrypt the shares that `sender` has encrypted for it."""

    def __init__(self, sender: int) -> None:
        super().__init__(f"secure aggregation: the shares of client {sender} do not open")
        self.sender = sender


class Overflow(InvalidArgument):
    """Raised if a client's vector exceeds the secure sum's range. status: the reply code, OUT_OF_RANGE or TOO_HEAVY."""

    def __init__(self, status: int) -> None:
        super().__init__("secure aggregation: a weighted vector does not fit the range")
        self.status = status


class TooNarrow(TooFewShares):
    """Raised if a client's weighted vector needs FixedPoint.widened(). Nothing is unmasked yet, so a retry is safe."""


class SecureClients:
    """The Participants of the clients that one rank hosts, in one round."""

    def __init__(self, settings: Secure, round: int) -> None:
        self._settings, self._round = settings, round
        self._participants: dict[int, secure.Participant] = {}
        self._client_count = 0  # how many advertised keys, over all ranks

    def keys(self, client: int) -> np.ndarray:
        participant = secure.Participant(client, self._round, self._settings.survivors)
        self._participants[client] = participant
        return np.frombuffer(participant.advertise(), np.uint8)

    def shares(self, client: int, directory: np.ndarray) -> np.ndarray:
        keys = _unpacked(directory)
        self._client_count = len(keys)
        return pack(self._participants[client].share(keys))

    def masked(self, client: int, sealed: np.ndarray, update: np.ndarray, weight: int) -> np.ndarray:
        """Returns a client's masked vector: update * weight in fixed point, then the weight, then a zero.

        The zero lets the server check that the masks have cancelled. Raises Unreadable if a share in `sealed` does not
        decrypt, and Overflow if the update or the weight is too large.
        """
        participant, boxes = self._participants[client], _unpacked(sealed)
        is_wide = boxes.pop(_WIDE_FLAG_KEY, None) is not None
        try:
            participant.receive(boxes)
        except mask.InvalidTag, KeyError:
            raise Unreadable(participant.lacks(boxes)[0]) from None
        fixed = secure.FixedPoint(self._settings.bits, self._settings.range, self._client_count)
        if weight and not max(update.max(initial=0), -update.min(initial=0)) <= fixed.range:
            raise Overflow(OUT_OF_RANGE)
        fixed = fixed.widened() if is_wide else fixed
        if weight > np.iinfo(fixed.dtype).max // self._client_count:  # the sum of the weights would wrap
            raise Overflow(TOO_HEAVY)
        vector = np.empty(update.size + 2, fixed.dtype)
        try:
            fixed.encode(update, weight, out=vector[:-2])
        except InvalidArgument:
            raise Overflow(TOO_HEAVY) from None
        vector[-2:] = weight, 0
        return participant.masked(vector).view(np.uint8)

    def reveal(self, client: int, survivors: np.ndarray) -> np.ndarray:
        return pack(self._participants[client].reveal(unpack(survivors).keys()))


def secure_sum(
    ask: Ask,
    round: int,
    clients: list[int],
    settings: Secure,
    parameters: np.ndarray,
    count: int | None = None,
    refuse: Refuse = lambda client, why: None,
    *,
    wide: bool = False,
) -> tuple[np.ndarray, int, list[int]]:
    """Runs a secure sum, and returns the sum of vector * weight (float64[count]), the total weight and the survivors.

    Raises TooFewShares if too many clients drop out, or the masks do not cancel.

    parameters: the bytes that all clients get with the request for their vectors.
    count: the number of elements of a vector; by default parameters.size.
    wide: whether to use FixedPoint.widened(); without it, TooNarrow is raised if a client's vector needs that format.
    """

    def checked[T](replies: Iterable[Reply], read: Callable[[Reply], T]) -> Iterator[tuple[int, T]]:
        for reply in replies:
            try:
                value = read(reply)
            except (TransportError, ValueError) as error:
                refuse(reply.client, f"sent what does not fit step {reply.kind - 1} of a secure sum: {error}")
            else:
                yield reply.client, value

    keys = dict(checked(ask(Kind.KEYS, dict.fromkeys(clients, NOTHING), NOTHING), _keys_in))
    copies = Counter(keys.values())
    for client in [client for client, key in keys.items() if copies[key] > 1]:
        refuse(client, "has the same keys as another")
        del keys[client]
    collector = secure.Collector(round, settings.survivors, keys)
    collector.require(len(keys))

    replies = ask(Kind.SHARES, dict.fromkeys(keys, NOTHING), pack(dict(sorted(keys.items()))))
    boxes = dict(checked(replies, lambda reply: _parts_in(reply, keys.keys() - {reply.client}, _SEALED_BYTES)))
    collector.require(len(boxes))

    fixed, width = secure.FixedPoint(settings.bits, settings.range, len(keys)), {}
    if wide:
        fixed, width = fixed.widened(), {_WIDE_FLAG_KEY: b""}
    sealed = {c: pack({sender: box[c] for sender, box in boxes.items() if sender != c} | width) for c in sorted(boxes)}
    nbytes, accused = ((parameters.size if count is None else count) + 2) * fixed.bits // 8, Counter[int]()
    is_too_narrow = False
    for reply in ask(Kind.MASKED, sealed, parameters):
        if reply.samples == TOO_HEAVY and wide:
            refuse(reply.client, "has too many samples for a secure sum; max_samples would bound them")
        elif reply.samples == TOO_HEAVY:
            is_too_narrow = True
        elif reply.samples - 1 in boxes:
            accused[reply.samples - 1] += 1
            refuse(reply.client, f"cannot open the shares of client {reply.samples - 1}")
        elif reply.body.size == nbytes:
            collector.add(reply.client, reply.body.view(fixed.dtype))
        else:
            refuse(reply.client, f"sent a masked vector of {reply.body.size} bytes, wanted {nbytes}")
    if is_too_narrow:
        raise TooNarrow(f"secure aggregation: a weighted update exceeds the range {settings.range:g}")
    # So many accusers could make the round void anyway. Nothing is unmasked yet, so it is safe to begin anew.
    for culprit, accusers in accused.most_common(1):
        if accusers > len(boxes) - collector.threshold:
            refuse(culprit, f"sent shares that {accusers} others cannot open")
            others = sorted(boxes.keys() - {culprit})
            return secure_sum(ask, round, others, settings, parameters, count, refuse, wide=wide)
    collector.require(len(collector.survivors))

    survivors = dict.fromkeys(sorted(collector.survivors), NOTHING)
    replies = ask(Kind.UNMASK, survivors, pack(survivors))
    shares = dict(checked(replies, lambda reply: _parts_in(reply, boxes.keys(), shamir.SHARE_BYTES)))
    total = collector.total(sorted(boxes), shares)
    if total[-1]:
        raise TooFewShares("secure aggregation: the masks do not cancel, so a client sent a wrong vector or share")
    return fixed.decode(total[:-2]), int(total[-2]), list(survivors)


def _keys_in(reply: Reply) -> bytes:
    keys = reply.body.tobytes()
    if len(keys) != _KEYS_BYTES:
        raise ValueError(f"keys of {len(keys)} bytes, wanted {_KEYS_BYTES}")
    for key in (keys[: mask.KEY_BYTES], keys[mask.KEY_BYTES :]):  # One of low order would fail at all other clients.
        mask.agree(mask.X25519PrivateKey.generate(), key)
    return keys


def _parts_in(reply: Reply, clients: Collection[int], nbytes: int) -> dict[int, bytes]:
    parts = _unpacked(reply.body)
    if parts.keys() != set(clients) or any(len(part) != nbytes for part in parts.values()):
        raise ValueError(f"{len(parts)} shares, wanted one of {nbytes} bytes for each of {len(clients)} clients")
    return parts


def _unpacked(packed: np.ndarray) -> dict[int, bytes]:
    return {key: blob.tobytes() for key, blob in unpack(packed).items()}


__all__ = ["Overflow", "SecureClients", "TooFewShares", "TooNarrow", "Unreadable", "secure_sum"]

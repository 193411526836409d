"""Asks the monitors of many ranks by way of some of them. Each asks a few others, and replies for all below it.

The tree is made anew for each question, of ranks that have just answered, so a rank that is stopped hides no other.
"""

import json
import random
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import NamedTuple

from .client import Client
from .monitor import Address

FEW = 16  # monitors that are asked directly
DEGREE = 8  # parts into which more are divided
RELAYED = (b"look",)  # requests that a rank passes on. They change nothing, and who may watch may make them.
_CANDIDATES = 1, 3, 8  # of a part, that are greeted at once; the next number counts once some have been silent
_LONGEST = 600.0  # seconds that a rank spends on a question

Bundle = dict[str, bytes]


class Survey(NamedTuple):
    """By the monitors' names. ended: nothing is there, as against something that does not answer."""

    answers: Bundle
    ended: set[str]


def pack(bundle: Mapping[str, bytes], *notes: object) -> bytes:
    """A line of JSON with the names, the lengths and the notes; then the bytes."""
    head = json.dumps([{name: len(each) for name, each in bundle.items()}, *notes])
    return b"".join([head.encode(), b"\n", *bundle.values()])


def unpack(packed: bytes) -> tuple[Bundle, list[list[str]]]:
    """Raises ValueError."""
    at, bundle = packed.index(b"\n") + 1, {}
    lengths, *notes = json.loads(packed[:at])
    for name, length in lengths.items():
        bundle[name] = packed[at : (at := at + length)]
    return bundle, notes


def survey(client: Client, addresses: Sequence[Address], request: bytes, seconds: float) -> Survey:
    """What has come in time. request: one of RELAYED."""
    if len(addresses) <= FEW:
        return _directly(client, addresses, request, seconds)
    until, found = time.monotonic() + seconds, Survey({}, set())
    relays = _find_relays(client, _parts(addresses), seconds / 2, found.ended)
    left = max(until - time.monotonic(), seconds / 2)
    questions = {
        relay.name: b"relay " + json.dumps([request.decode(), 0.8 * left, [each.name for each in part]]).encode()
        for relay, part in relays
    }
    strange = set()
    for reply in client.ask([relay for relay, _ in relays], questions, left).values():
        answers, (ended, unknown) = unpack(reply)
        found.answers.update(answers)
        found.ended.update(ended)
        strange.update(unknown)
    if strange:  # The members have changed, and the caller or a relay has yet to learn of it.
        rest = _directly(client, [each for each in addresses if each.name in strange], request, seconds / 8)
        found.answers.update(rest.answers)
        found.ended.update(rest.ended)
    return found


def relay(question: bytes, known: Sequence[Address]) -> bytes:
    """The reply to a request "relay". A rank calls only monitors of its own job. Raises OSError and ValueError."""
    request, seconds, names = json.loads(question)
    if request.encode() not in RELAYED:
        raise ValueError(f"a monitor does not relay the request {request[:20]!r}")
    by_name, names = {address.name: address for address in known}, list(dict.fromkeys(names))
    with closing(Client()) as client:
        part = [by_name[name] for name in names if name in by_name]
        found = survey(client, part, request.encode(), min(seconds, _LONGEST))
    return pack(found.answers, list(found.ended), [name for name in names if name not in by_name])


def _directly(client: Client, addresses: Sequence[Address], request: bytes, seconds: float) -> Survey:
    answers = client.ask(addresses, request, seconds)
    return Survey(answers, {each.name for each in addresses if each.name not in answers and client.has_ended(each)})


def _parts(addresses: Sequence[Address]) -> list[list[Address]]:
    """At least two. Nodes stay whole, until one is left."""
    nodes: dict[tuple[str, ...], list[Address]] = {}
    for address in addresses:
        nodes.setdefault(tuple(address.hosts), []).append(address)
    units = list(nodes.values()) if len(nodes) > 1 else [[address] for address in addresses]
    count = min(DEGREE, len(units))
    shares = (units[part * len(units) // count : (part + 1) * len(units) // count] for part in range(count))
    return [[address for unit in share for address in unit] for share in shares]


def _find_relays(
    client: Client, parts: list[list[Address]], seconds: float, ended: set[str]
) -> list[tuple[Address, list[Address]]]:
    """For each part a rank that answers, if one is found in time. ended: gets those that are found to have."""
    # The first of a part comes first, since there may be a connection to it. The others are on any of its nodes.
    untried = [[part[0], *random.SystemRandom().sample(part[1:], len(part) - 1)] for part in parts]
    relays: dict[int, Address] = {}
    until, silences = time.monotonic() + seconds, 0
    while (left := until - time.monotonic()) > 0:
        count = _CANDIDATES[min(silences, len(_CANDIDATES) - 1)]
        asked = {index: rest[:count] for index, rest in enumerate(untried) if rest and index not in relays}
        if not asked:
            break
        greeted = [address for candidates in asked.values() for address in candidates]
        there, gone = _directly(client, greeted, b"hello", min(left, seconds / len(_CANDIDATES)))
        ended |= gone
        silences += len(there) + len(gone) < len(greeted)
        for index, candidates in asked.items():
            del untried[index][:count]
            if first := next((address for address in candidates if address.name in there), None):
                relays[index] = first
        client.keep({address.name for address in relays.values()})
    return [(found, [each for each in parts[index] if each.name not in ended]) for index, found in relays.items()]

"""Queries the monitors of many ranks through a tree. Each inner monitor (a relay) replies for its whole subtree.

The tree is rebuilt for each query from ranks that have just answered, so a stopped rank cannot hide a subtree.
"""

import json
import random
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import NamedTuple

from .client import Client
from .monitor import Address

MAX_DIRECT = 16  # monitors that are asked directly
DEGREE = 8  # parts into which more are divided
RELAYED = (b"look",)  # Requests that a rank forwards. They change nothing, and any observer may make them.
# monitors of a part that are probed at once; the next number applies after some were silent
_RELAY_CANDIDATE_COUNTS = 1, 3, 8
_MAX_SECONDS = 600.0  # that a rank spends on a query

Bundle = dict[str, bytes]


class Survey(NamedTuple):
    """The result of querying monitors.

    answers: each monitor's answer, by its name.
    ended: the names of the monitors that have exited, as opposed to those that merely did not answer.
    """

    answers: Bundle
    ended: set[str]


def pack(bundle: Mapping[str, bytes], *notes: object) -> bytes:
    """Serializes named byte strings: a line of JSON with their names, their lengths and `notes`, then the bytes."""
    head = json.dumps([{name: len(each) for name, each in bundle.items()}, *notes])
    return b"".join([head.encode(), b"\n", *bundle.values()])


def unpack(packed: bytes) -> tuple[Bundle, list[list[str]]]:
    """Returns the named byte strings and the notes that pack() has serialized. Raises ValueError for other bytes."""
    offset, bundle = packed.index(b"\n") + 1, {}
    lengths, *notes = json.loads(packed[:offset])
    for name, length in lengths.items():
        bundle[name] = packed[offset : (offset := offset + length)]
    return bundle, notes


def survey(client: Client, addresses: Sequence[Address], request: bytes, seconds: float) -> Survey:
    """Queries monitors, through relays if there are many, and returns what arrived in time. request: one of RELAYED."""
    if len(addresses) <= MAX_DIRECT:
        return _query_directly(client, addresses, request, seconds)
    until, found = time.monotonic() + seconds, Survey({}, set())
    relays = _find_relays(client, _split_into_subtrees(addresses), seconds / 2, found.ended)
    left = max(until - time.monotonic(), seconds / 2)
    questions = {
        relay.name: b"relay " + json.dumps([request.decode(), 0.8 * left, [each.name for each in part]]).encode()
        for relay, part in relays
    }
    unknown_names = set()
    for reply in client.ask([relay for relay, _ in relays], questions, left).values():
        answers, (ended, unknown) = unpack(reply)
        found.answers.update(answers)
        found.ended.update(ended)
        unknown_names.update(unknown)
    if unknown_names:  # The members have changed, and the caller or a relay has yet to learn of it.
        rest = _query_directly(client, [each for each in addresses if each.name in unknown_names], request, seconds / 8)
        found.answers.update(rest.answers)
        found.ended.update(rest.ended)
    return found


def relay(question: bytes, known: Sequence[Address]) -> bytes:
    """Answers a "relay" request: forwards its query to the monitors that it names, and returns their packed answers.

    known: the monitors of this rank's job. No others are contacted.

    Raises ValueError if the request is malformed or not in RELAYED, and OSError if a socket cannot be created.
    """
    request, seconds, names = json.loads(question)
    if request.encode() not in RELAYED:
        raise ValueError(f"a monitor does not relay the request {request[:20]!r}")
    by_name, names = {address.name: address for address in known}, list(dict.fromkeys(names))
    with closing(Client()) as client:
        part = [by_name[name] for name in names if name in by_name]
        found = survey(client, part, request.encode(), min(seconds, _MAX_SECONDS))
    return pack(found.answers, list(found.ended), [name for name in names if name not in by_name])


def _query_directly(client: Client, addresses: Sequence[Address], request: bytes, seconds: float) -> Survey:
    answers = client.ask(addresses, request, seconds)
    return Survey(answers, {each.name for each in addresses if each.name not in answers and client.has_ended(each)})


def _split_into_subtrees(addresses: Sequence[Address]) -> list[list[Address]]:
    """Splits the monitors into 2 to DEGREE subtrees. A node's monitors stay together, unless there is only one node."""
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
    """Picks as the relay of each subtree in `parts` a monitor that answers in time. Returns (relay, subtree) pairs.

    Subtrees in which no monitor answers are left out. The names of monitors that have exited are added to `ended`.
    """
    # A part's first monitor is tried first, since a connection to it may exist. The others are tried in random order.
    untried = [[part[0], *random.SystemRandom().sample(part[1:], len(part) - 1)] for part in parts]
    relays: dict[int, Address] = {}
    until, silences = time.monotonic() + seconds, 0
    while (left := until - time.monotonic()) > 0:
        count = _RELAY_CANDIDATE_COUNTS[min(silences, len(_RELAY_CANDIDATE_COUNTS) - 1)]
        asked = {index: rest[:count] for index, rest in enumerate(untried) if rest and index not in relays}
        if not asked:
            break
        probed = [address for candidates in asked.values() for address in candidates]
        alive, gone = _query_directly(client, probed, b"hello", min(left, seconds / len(_RELAY_CANDIDATE_COUNTS)))
        ended |= gone
        silences += len(alive) + len(gone) < len(probed)
        for index, candidates in asked.items():
            del untried[index][:count]
            if first := next((address for address in candidates if address.name in alive), None):
                relays[index] = first
        client.keep({address.name for address in relays.values()})
    return [(found, [each for each in parts[index] if each.name not in ended]) for index, found in relays.items()]

"""Every request that a control port takes. On the wire it is its name, a space and its body. See docs/wire.md."""

from __future__ import annotations

from typing import NamedTuple

MOST_BYTES = 1 << 28  # of any message


class Request(NamedTuple):
    body: str
    most_bytes: int  # of the body
    reply: str


#: By service, and by name.
REQUESTS = {
    "rendezvous": {
        "identify": Request("JSON: fingerprints of the caller's job", 8 << 10, "none"),
        "gather": Request(
            "the rank's bytes of this round", MOST_BYTES, "those of all ranks, an error, a redirect, or `~`"
        ),
        "redirect": Request("JSON: join addresses and vacant ranks", 1 << 20, "a redirect, or none"),
    },
    "join": {
        "knock": Request("the newcomer's name", 64, "JSON: an invitation, at a `grow()`; before it, why it waits"),
        "directions": Request("", 0, "a redirect"),
        "ask": Request("", 0, "JSON: where the members serve their state"),
        "watch": Request("", 0, "empty, at the next `grow()`"),
    },
    "state": {
        "outline": Request("", 0, "JSON: the state's parts and tensors; then each part without its tensors"),
        "common": Request("a number", 20, "that piece of the tensors that all members have"),
        "other": Request("a number", 20, "that piece of the other tensors"),
        "step": Request("a number", 20, "JSON: that step, then its options and gradients; empty if not taken yet"),
    },
    "monitor": {
        "hello": Request("", 0, "empty"),
        "clock": Request("", 0, "empty; from then on each byte is answered with the time"),
        "job": Request("", 0, "JSON: the job and its ranks' monitors"),
        "look": Request("", 0, "a report of recent events"),
        "report": Request("", 0, "a report as in a flight record"),
        "record": Request("the caller's member number", 20, "empty, once a flight record is written"),
        "fetch": Request("", 0, "the rank's last report"),
        "hand-in": Request("the caller's last report", MOST_BYTES, "empty"),
    },
}


def most_bytes(service: str) -> int:
    """Of a whole request to it."""
    return max(len(name) + 1 + request.most_bytes for name, request in REQUESTS[service].items())


def parse(service: str, message: bytes) -> tuple[str, bytes]:
    """Its name and body. Raises ValueError if the service has no such request."""
    word, _, body = message.partition(b" ")
    name = word.decode()
    if name not in REQUESTS[service] or len(body) > REQUESTS[service][name].most_bytes:
        raise ValueError(f"the {service} service takes no request {name[:20]!r} of {len(body)} bytes")
    return name, body

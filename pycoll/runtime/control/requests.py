"""The table of all requests that control ports accept.

On the wire, a request is its name, a space and its body. See docs/internals/wire.md.
"""

from typing import NamedTuple

MOST_BYTES = 1 << 28  # of any message


class TooLong(ValueError):
    """A request has more bytes than its service takes."""


class Request(NamedTuple):
    body: str
    most_bytes: int  # of the body
    reply: str
    actions: tuple[str, ...] = ("join",)  # In a secure job, the policy must allow the client one of them.


_WATCH_ACTIONS, _FETCH_ACTIONS, _JOB_QUERY_ACTIONS = ("watch", "join"), ("fetch",), ("watch", "join", "evict")
_PROBE_REQUEST = Request("the id of the client's host", 64, "the id of the server's host", ("join", "fetch"))

#: The requests, by service and by name.
REQUESTS = {
    "rendezvous": {
        "identify": Request("JSON: fingerprints of the client's job", 8 << 10, "none"),
        "gather": Request(
            "the rank's data for this round", MOST_BYTES, "all ranks' data, an error, a redirect, or `~`"
        ),
        "redirect": Request("JSON: join addresses and vacant ranks", 1 << 20, "a redirect, or none"),
        "offer": Request("JSON: the client's node, and its listening address for children", 1 << 10, "none"),
        "attach": Request("", 0, "`=`"),
        "placed": Request("the client's token; empty if it could not connect to its parent", 64, "none"),
        "ended": Request("JSON: a rank in the client's subtree, and its token", 128, "none"),
        "late": Request("JSON: the ranks that are still missing in the client's subtree", 1 << 20, "none"),
        "failed": Request("an error", 1 << 20, "none"),
    },
    "join": {
        "knock": Request(
            "the joining rank's name", 64, "JSON: an invitation at `grow()`; until then, any reason for backoff"
        ),
        "reach": Request(
            "JSON: the joining rank's addresses, and the hosts that it reaches",
            256 << 10,
            "`peers ` and JSON: the hosts to probe, whenever they change",
            ("join", "fetch"),
        ),
        "probe": _PROBE_REQUEST,
        "directions": Request("", 0, "a redirect"),
        "ask": Request("", 0, "JSON: the addresses of the members' state services", _FETCH_ACTIONS),
        "watch": Request("", 0, "empty, at the next `grow()`", ("join", "fetch")),
        "job": Request("", 0, "JSON: the job and its ranks' monitors", _JOB_QUERY_ACTIONS),
    },
    "probe": {"probe": _PROBE_REQUEST},
    "state": {
        "outline": Request(
            "", 0, "JSON: the state's parts and tensors; then each part without its tensors", _FETCH_ACTIONS
        ),
        "common": Request("a number", 20, "that piece of the replicated tensors", _FETCH_ACTIONS),
        "other": Request("a number", 20, "that piece of the other tensors", _FETCH_ACTIONS),
        "step": Request(
            "a number", 20, "JSON: that step, then its options and gradients; empty if not taken yet", _FETCH_ACTIONS
        ),
    },
    "monitor": {
        "hello": Request("", 0, "empty", _WATCH_ACTIONS),
        "clock": Request("", 0, "empty; from then on each byte is answered with the time", _WATCH_ACTIONS),
        "job": Request("", 0, "JSON: the job and its ranks' monitors", _JOB_QUERY_ACTIONS),
        "look": Request("", 0, "a report of recent events", _WATCH_ACTIONS),
        "relay": Request("JSON: `look`, seconds, and names of monitors", 4 << 20, "their answers", _WATCH_ACTIONS),
        "report": Request("", 0, "a report with the contents of a flight record", _WATCH_ACTIONS),
        "record": Request("the client's member id", 20, "empty, once a flight record is written"),
        "fetch": Request("", 0, "the rank's final report, and those that it has collected"),
        "hand-in": Request("the client's final report, and those that it has collected", MOST_BYTES, "empty, or `no`"),
        "revocations": Request("certificate revocation lists, in DER", MOST_BYTES, "empty, or why they are refused"),
        "evict": Request("a party's name", 256, "`own` from a rank of that party, else empty", ("evict",)),
    },
    "federation": {
        "hello": Request(
            "JSON: the client's model and method",
            16 << 10,
            "JSON: its client number, or the reason for refusal",
            ("train",),
        )
    },
    "metrics": {"GET": Request("the rest of an HTTP request", 8 << 10, "text for Prometheus", ("watch",))},
}


def most_bytes(service: str) -> int:
    """Returns the size of the longest request that a service accepts, including its name."""
    return max(len(name) + 1 + request.most_bytes for name, request in REQUESTS[service].items())


def actions_of(service: str) -> list[str]:
    """Returns the policy actions, such as "join" or "watch", that the service's requests require.

    In a secure job, a client must be allowed at least one of them to connect.
    """
    return list(dict.fromkeys(action for request in REQUESTS[service].values() for action in request.actions))


def parse(service: str, message: bytes) -> tuple[str, bytes]:
    """Splits a request into its name and body. Raises ValueError if the service has no such request."""
    word, _, body = message.partition(b" ")
    name = word.decode()
    if name not in REQUESTS[service]:
        raise ValueError(f"the {service} service takes no request {name[:20]!r} of {len(body)} bytes")
    if len(body) > (most := REQUESTS[service][name].most_bytes):
        raise TooLong(f"the {service} service takes no request {name!r} of {len(body)} bytes, wanted at most {most}")
    return name, body

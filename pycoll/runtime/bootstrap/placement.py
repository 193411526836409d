"""Where rank 0 puts each rank in the tree of a large TCP rendezvous: below one that has come before it.

So all that have come can be told of an error at any time. The first rank of a node is its only one with a parent on
another node, and a round's answer reaches each node once.
"""

import json
from collections import defaultdict, deque
from typing import NamedTuple

from ..control.connection import Connection
from .rendezvous import DEGREE


class Offer(NamedTuple):
    """Where a rank takes children; "" if it cannot. token: of that listener. is_public: other nodes may call it."""

    node: str
    address: str
    token: str
    is_public: bool


class Parent(NamedTuple):
    """is_near: it is on its child's node."""

    rank: int
    address: str
    token: str
    is_near: bool

    def pack(self) -> bytes:
        return json.dumps(self).encode()


class Placement:
    """node: rank 0's own. Ranks that are not sure to be of its job get a tree of their own, which can be sent away."""

    def __init__(self, node: str) -> None:
        self.moving: set[Connection] = set()  # They have been given a parent, and have yet to say that they are there.
        self.registered: dict[str, Connection] = {}  # by their tokens
        # Free places, the highest first, by sureness and node; "" is for other nodes. None is a place at rank 0.
        self._places: defaultdict[tuple[bool, str], deque[Parent | None]] = defaultdict(deque)
        for key in ((True, node), (True, ""), (False, node), (False, "")):
            self._places[key] += [None] * DEGREE

    def place(self, connection: Connection, offer: Offer, is_sure: bool) -> Parent | None:
        """None if the rank stays with rank 0."""
        near, far = self._places[is_sure, offer.node], self._places[is_sure, ""]
        is_first, places = not near, near or far
        parent = places.popleft() if places else None
        if offer.address:
            near += [Parent(connection.rank, offer.address, offer.token, True)] * DEGREE
            if is_first and offer.is_public:
                far += [Parent(connection.rank, offer.address, offer.token, False)] * DEGREE
        self.registered[offer.token] = connection
        if parent:
            self.moving.add(connection)
        return parent

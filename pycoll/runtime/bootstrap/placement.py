"""Assigns each rank of a large TCP rendezvous a parent in the tree, among the ranks that arrived before it.

An error can thus reach all ranks that have arrived, at any time. Only the first rank of a node has a parent on
another node, so a round's answer reaches each node once.
"""

import json
from collections import defaultdict, deque
from typing import NamedTuple

from ..control.connection import Connection
from .rendezvous import DEGREE


class Offer(NamedTuple):
    """A rank's offer to accept children in the rendezvous tree.

    address: the address of the rank's listener, or "" if it has none.
    token: a random string that identifies the listener.
    is_public: ranks of other nodes can connect to the listener.
    """

    node: str
    address: str
    token: str
    is_public: bool


class Parent(NamedTuple):
    """The parent rank to which a child must connect in the rendezvous tree. is_near: both are on the same node."""

    rank: int
    address: str
    token: str
    is_near: bool

    def pack(self) -> bytes:
        return json.dumps(self).encode()


class Placement:
    """Rank 0's record of the free positions in the rendezvous tree. node: the id of rank 0's node.

    Ranks that may belong to another job get a separate tree, which can be dismissed as a whole.
    """

    def __init__(self, node: str) -> None:
        self.moving: set[Connection] = set()  # These ranks have a parent, but have not yet confirmed connecting to it.
        self.registered: dict[str, Connection] = {}  # by their tokens
        # The free positions, nearest to the root first, by (is_sure, node). The node "" stands for children on other
        # nodes, and None for a position directly below rank 0.
        self._free_positions: defaultdict[tuple[bool, str], deque[Parent | None]] = defaultdict(deque)
        for key in ((True, node), (True, ""), (False, node), (False, "")):
            self._free_positions[key] += [None] * DEGREE

    def place(self, connection: Connection, offer: Offer, is_sure: bool) -> Parent | None:
        """Assigns a newly arrived rank a parent and returns it, or None if the rank stays connected to rank 0.

        is_sure: the rank certainly belongs to this job.
        """
        near, far = self._free_positions[is_sure, offer.node], self._free_positions[is_sure, ""]
        is_first, positions = not near, near or far
        parent = positions.popleft() if positions else None
        if offer.address:
            near += [Parent(connection.rank, offer.address, offer.token, True)] * DEGREE
            if is_first and offer.is_public:
                far += [Parent(connection.rank, offer.address, offer.token, False)] * DEGREE
        self.registered[offer.token] = connection
        if parent:
            self.moving.add(connection)
        return parent

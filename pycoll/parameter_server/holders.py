"""Who has which shard."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

from ..comm import Communicator
from ..comm.internal import node_of
from ..membership.replicas import keepers
from ..messages.pickling import dumps
from ..messages.requests import Requester


class Holders:
    """Of each shard, which has the number of its first server: who answers, and then who has a copy.

    Ranks have here the numbers that they had at first, also when others are lost.

    copies: whether there are any.
    """

    def __init__(self, comm: Communicator, servers: Sequence[int], copies: bool) -> None:
        self.own, self.servers = comm.rank, list(servers)
        self._first = comm.members
        self._sending = threading.Lock()  # a message is two sends
        self.move(comm)
        self.of = {server: [server] for server in servers}
        if copies and len(servers) > 1:
            for server, keeper in zip(servers, keepers([node_of(comm)[server] for server in servers]), strict=True):
                self.of[server].append(servers[keeper])

    def move(self, comm: Communicator) -> None:
        """To the communicator of those that are left."""
        self.comm = comm
        self.ranks = [self._first.index(member) for member in comm.members]  # who is there

    def place(self, rank: int) -> int:
        """Its rank in the communicator of now."""
        return self.ranks.index(rank)

    def send(self, requests: Requester, message: Any, to: int) -> None:
        """Starts to send a server a message, as several threads of a rank do."""
        content = dumps(message)
        with self._sending:
            requests.send(content, self.place(to))

    def answers(self, rank: int) -> list[int]:
        """The shards that it answers for."""
        return [shard for shard, its in self.of.items() if its[0] == rank]

    def copy_of(self, shard: int) -> int | None:
        """Who has the copy."""
        return self.of[shard][1] if len(self.of[shard]) > 1 else None

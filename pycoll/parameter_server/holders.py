"""Records which ranks are the primary and the backup server of each shard of the parameters."""

import threading
from collections.abc import Sequence
from typing import Any

from ..comm import Communicator
from ..comm.internal import node_of
from ..runtime.membership.replicas import keepers
from ..runtime.messages.pickling import dumps
from ..runtime.messages.requests import Requester


class Holders:
    """Maps each shard to its primary and backup server. A shard is identified by the rank of its original primary.

    All ranks are given as their numbers in the original communicator, even after some are lost.

    copies: whether shards have backups.
    """

    def __init__(self, comm: Communicator, servers: Sequence[int], copies: bool) -> None:
        self.own, self.servers = comm.rank, list(servers)
        self._original_members = comm.members
        self._send_lock = threading.Lock()  # A message takes two sends, which must not interleave.
        self.move(comm)
        self.replicas = {server: [server] for server in servers}
        if copies and len(servers) > 1:
            for server, keeper in zip(servers, keepers([node_of(comm)[server] for server in servers]), strict=True):
                self.replicas[server].append(servers[keeper])

    def move(self, comm: Communicator) -> None:
        """Switches to the survivors' communicator."""
        self.comm = comm
        self.ranks = [self._original_members.index(member) for member in comm.members]  # the survivors

    def place(self, rank: int) -> int:
        """Converts a rank's number in the original communicator to its number in the current one."""
        return self.ranks.index(rank)

    def send(self, requests: Requester, message: Any, to: int) -> None:
        """Starts to send a message to a server. Several threads of a rank may call it."""
        content = dumps(message)
        with self._send_lock:
            requests.send(content, self.place(to))

    def primary_shards(self, rank: int) -> list[int]:
        """Returns the shards whose primary server is `rank`."""
        return [shard for shard, servers_of_shard in self.replicas.items() if servers_of_shard[0] == rank]

    def copy_of(self, shard: int) -> int | None:
        """Returns the rank of a shard's backup, if it has one."""
        return self.replicas[shard][1] if len(self.replicas[shard]) > 1 else None

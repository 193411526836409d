"""Recovers shards when ranks are lost: their backups become primaries, and get backups of their own."""

from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ..errors import Error
from ..runtime.membership.recovery import Recovery
from ..runtime.messages.pickling import dumps, loads
from .dispatcher import Dispatcher
from .holders import Holders
from .meeting import Meeting
from .protocol import Forwarded
from .server import Server


@dataclass
class _ShardPlacement:
    """The servers of each shard after a loss, and the shards that this rank has received."""

    comm: Any  # the communicator on which it was made
    of: dict[int, list[int]]
    received: dict[int, Dispatcher] = field(default_factory=dict)


class Survival:
    """Recovers one rank's part of a parameter server after a loss of ranks.

    No acknowledged push is lost, since the backup server had it. Workers resend their unacknowledged pushes, which are
    numbered so that none is applied twice.
    """

    def __init__(self, holders: Holders, recovery: Recovery) -> None:
        self.meeting = Meeting(self._regroup, lambda: holders.comm.timeout)
        self.server: Server | None = None
        self._holders, self._recovery = holders, recovery

    def _regroup(self) -> None:
        """Shrinks the communicator and reassigns the shards, collectively among the survivors.

        No other thread of this rank uses the communicator meanwhile.
        """
        self._recovery.shrink()
        self._holders.move(self._recovery.comm)
        arranged = None
        while arranged is None or arranged.comm is not self._holders.comm:  # A further loss needs another one.
            arranged = self._recovery.run(self._restore_backups, regroup=self._holders.move)
            self._apply_placement(arranged)

    def _apply_placement(self, arranged: _ShardPlacement) -> None:
        self._holders.replicas = arranged.of
        if self.server:
            self.server.dispatchers.update(arranged.received)
            self.server.copies.forget()

    def _restore_backups(self) -> _ShardPlacement:
        """Brings surviving backup servers up to date, and gives a new backup to shards that lack one. Collective."""
        survivors = self._holders.ranks
        arranged = _ShardPlacement(self._holders.comm, {})
        for shard, before in self._holders.replicas.items():
            replicas = [rank for rank in before if rank in survivors]
            if not replicas:
                ranks = " and ".join(map(str, before))
                raise Error(
                    f"ParameterServer: ranks {ranks} are lost, and with them a shard of the parameters; restart from "
                    "a snapshot"
                )
            if len(replicas) == 2:
                self._send(
                    replicas, lambda shard=shard: self._local_server().copies.of(shard), self._apply_missed_requests
                )
            arranged.of[shard] = replicas
        if self.server:
            for dispatcher in self.server.dispatchers.values():
                dispatcher.keep_only(survivors)
        servers = [server for server in self._holders.servers if server in survivors]
        for shard, replicas in arranged.of.items():
            if len(replicas) == 1 and len(servers) > 1:
                replicas.append(servers[(servers.index(replicas[0]) + 1) % len(servers)])
                received = self._send(
                    replicas, lambda shard=shard: self._local_server().dispatchers[shard], lambda got: got
                )
                if received:
                    arranged.received[shard] = received
        return arranged

    def _local_server(self) -> Server:
        assert self.server
        return self.server

    def _apply_missed_requests(self, requests: list[Forwarded]) -> None:
        for each in requests:
            self._local_server().dispatchers[each.request.shard].take(each.worker, each.request, lambda _: None)

    def _send(self, ranks: list[int], make_payload: Any, on_receive: Any) -> Any:
        """Sends make_payload() from ranks[0] to ranks[1], which returns on_receive() of it. All others return None."""
        comm, own = self._holders.comm, self._holders.own
        if own == ranks[0]:
            content = dumps(make_payload())
            comm.send(np.array([content.size], np.int64), self._holders.place(ranks[1]))
            comm.send(content, self._holders.place(ranks[1]))
        elif own == ranks[1]:
            size = comm.recv(np.empty(1, np.int64), self._holders.place(ranks[0]))
            return on_receive(loads(comm.recv(np.empty(int(size[0]), np.uint8), self._holders.place(ranks[0]))))
        return None

"""The shards that a server has at first."""

from collections.abc import Sequence

import torch

from .dispatcher import Dispatcher
from .holders import Holders
from .partition import Piece
from .settings import Settings
from .shard import Shard
from .staleness import StalenessBound


def first_shards(
    holders: Holders,
    settings: Settings,
    pieces: Sequence[Piece],
    optimizer: torch.optim.Optimizer,
    parameters: Sequence[torch.Tensor],
) -> dict[int, Dispatcher]:
    """Of this rank, by the number of their first server: its own, and those that it has copies of."""
    found = {}
    for shard in (shard for shard, its in holders.replicas.items() if holders.own in its):
        mine = [piece for piece in pieces if piece.server == shard]
        store = Shard(mine, optimizer, parameters, settings.workers, settings.pull_codec)
        found[shard] = Dispatcher(shard, StalenessBound(settings.workers, settings.mode), store, settings.readers)
    return found

"""Builds the shards with which a server starts."""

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
    """Returns a Dispatcher for this rank's own shard and each that it backs up, by the shard's original server."""
    found = {}
    for shard in (shard for shard, replicas in holders.replicas.items() if holders.own in replicas):
        shard_pieces = [piece for piece in pieces if piece.server == shard]
        store = Shard(shard_pieces, optimizer, parameters, settings.workers, settings.pull_codec)
        found[shard] = Dispatcher(shard, StalenessBound(settings.workers, settings.mode), store, settings.readers)
    return found

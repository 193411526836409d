"""A parameter server's settings, which are the same on all ranks."""

import operator
import sys
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any

import torch

from ..base.arguments import check_name, check_whole
from ..codec import Codec, Identity, most_bytes
from ..errors import InvalidArgument
from ..optim.buckets import Named
from ..optim.parameters.coupling import is_elementwise
from ..training.gradients.compression import Compression
from .partition import Piece, cut
from .staleness import Mode, mode_of


@dataclass(frozen=True)
class Settings:
    """The validated arguments of a ParameterServer, which documents them."""

    servers: list[int]
    workers: list[int]
    mode: Mode
    codec: Codec | None
    pull_codec: Codec | None
    piece_bytes: int | None
    on_failure: str

    @classmethod
    def check(
        cls,
        size: int,
        servers: Any,
        workers: Any,
        mode: str | Mode,
        codec: Any,
        pull_codec: Any,
        piece_bytes: Any,
        on_failure: Any,
    ) -> Settings:
        """Validates ParameterServer's arguments for `size` ranks, and returns them as Settings.

        Raises InvalidArgument if an argument is invalid, or if a rank is neither a server nor a worker.
        """
        check_name("ParameterServer", "on_failure", on_failure, ("raise", "continue"))
        if piece_bytes is not None:
            check_whole("ParameterServer", "piece_bytes", piece_bytes, 1)
        for each in (codec, pull_codec):
            if each is not None:
                most_bytes(each.at(0) if isinstance(each, Codec) else each, 1)  # raises here
        settings = cls(
            _ranks_of("servers", servers, size),
            _ranks_of("workers", workers, size),
            mode_of(mode),
            codec,
            pull_codec,
            piece_bytes,
            on_failure,
        )
        neither = set(range(size)) - set(settings.servers) - set(settings.workers)
        if neither:
            raise InvalidArgument(f"ParameterServer: rank {min(neither)} is neither a server nor a worker")
        return settings

    @property
    def readers(self) -> set[int]:
        """The ranks that pull the final model: rank 0, where scripts save it, and workers that are also servers."""
        return {0} | (set(self.servers) & set(self.workers))

    def facts(self) -> dict[str, str]:
        """Returns each setting as a string, by name, for the check that all ranks have the same settings."""
        return {field.name: str(getattr(self, field.name)) for field in fields(self)}

    def cut(self, named: Sequence[Named], optimizer: torch.optim.Optimizer) -> list[Piece]:
        """Cuts the parameters into Pieces (ranges of rows), each assigned to a server.

        Parameters stay whole unless the optimizer is elementwise.
        """
        piece_bytes = self.piece_bytes if is_elementwise(optimizer) else sys.maxsize
        if piece_bytes is None:
            share = 4 * sum(parameter.numel() for _, parameter in named) // len(self.servers)
            piece_bytes = min(max(share // 16, 4 << 10), 4 << 20)
        compressed = [Compression(Identity()).takes(parameter) for _, parameter in named]
        return cut(named, self.servers, piece_bytes, compressed)


def _ranks_of(what: str, given: Any, size: int) -> list[int]:
    """Returns the ranks in `given` sorted, or all ranks for None. what: the argument's name, for the error message.

    Raises InvalidArgument unless `given` has at least one rank, and only ranks from 0 to size - 1.
    """
    try:
        ranks = list(range(size) if given is None else given)
        whole = sorted({operator.index(rank) for rank in ranks})
    except TypeError:
        ranks = whole = []
    if not whole or whole[0] < 0 or whole[-1] >= size or any(isinstance(rank, bool) for rank in ranks):
        raise InvalidArgument(
            f"ParameterServer: {what} is {given!r}, wanted a list of ranks from 0 to {size - 1}, at least one"
        )
    return whole


__all__ = ["Settings"]

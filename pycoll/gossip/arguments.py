"""Validates the arguments of a Gossip."""

from typing import Any

from ..base.arguments import check_flag, check_number
from ..codec import Codec
from ..errors import InvalidArgument
from ..runtime.messages.fingerprint import fingerprint
from .topology import Topology


def default_gamma(codec: Any, rank: int) -> float:
    """Returns a gamma (the step size towards the neighbours) with which gossip through `codec` is known to converge.

    Raises InvalidArgument for a codec whose safe gamma depends on the array.
    """
    if not isinstance(codec, Codec):  # check() rejects everything but None.
        return 1.0
    if codec.is_sparse:
        ratio = getattr(codec, "ratio", None)
        if not isinstance(ratio, (int, float)) or not ratio:
            raise InvalidArgument(
                f"Gossip: rank {rank} got no gamma, wanted a gamma for {codec!r}; docs/systems/gossip.md says how large"
            )
        # Positions that all ranks share are not those of the largest elements, so they carry less of the array.
        return min(0.8, (0.5 if codec.is_summable else 2) * ratio)
    return 0.05 if codec.is_sign_only else 0.8


def check(topology: Any, codec: Any, gamma: Any, push_sum: Any, rank: int) -> None:
    """Raises InvalidArgument for an invalid argument, or for arguments that do not go together."""
    if not isinstance(topology, Topology):
        raise InvalidArgument(
            f"Gossip: on rank {rank} topology is {topology!r}, wanted one of pycoll.gossip, Ring() for example"
        )
    check_number("Gossip", "gamma", gamma, above=0, most=1, rank=rank)
    check_flag("Gossip", "push_sum", push_sum, rank=rank)
    if push_sum and (codec is not None or gamma != 1):
        raise InvalidArgument(f"Gossip: on rank {rank} push_sum supports neither a codec nor a gamma below 1")
    if not topology.balanced and not push_sum:
        raise InvalidArgument(
            f"Gossip: on rank {rank} {fingerprint(topology)} is not balanced, so it needs push_sum=True to converge"
        )
    if codec is None:
        return
    if not isinstance(codec, Codec) or not codec.encodes_alone:
        raise InvalidArgument(
            f"Gossip: on rank {rank} codec is {codec!r}, wanted one of pycoll.codec that needs no other ranks, "
            'such as "int8"'
        )
    if not topology.static:
        raise InvalidArgument(
            f"Gossip: on rank {rank} {fingerprint(topology)} changes from step to step; a codec needs a static one"
        )

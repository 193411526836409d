"""Checks the compression arguments of collectives, and converts them for the core."""

from functools import cache
from types import SimpleNamespace
from typing import Any

from ..errors import InvalidArgument
from .channel import Channel


@cache
def codecs() -> SimpleNamespace:
    """Imports the codec package on first use, and returns the names from it that compressed collectives need.

    The import is deferred because the torch.distributed backend never passes a codec. It is cached because an import
    statement would slow down every call.
    """
    from ..codec import base, feedback
    from ..codec.parse import named

    return SimpleNamespace(named=named, encoder_of=base.encoder_of, Feedback=feedback.Feedback)


def checked_codec(operation: str, codec: Any, feedback: Any, step: int | None, intra_node: bool) -> Any:
    """Returns the Codec for a collective's `codec` argument, which may be a Codec, a codec's name or None.

    Raises InvalidArgument if `feedback`, `step` or `intra_node` is given without a codec, or `feedback` is no Feedback.
    """
    codec = None if codec is None else codecs().named(codec)
    if codec is None and (feedback is not None or step is not None or intra_node):
        raise InvalidArgument(f"{operation}: feedback, step and intra_node require a codec")
    if feedback is not None and not isinstance(feedback, codecs().Feedback):
        raise InvalidArgument(f"{operation}: got feedback {feedback!r}, wanted a pycoll.Feedback")
    return codec


def encoders_of(comm: Channel, *, intra_node: bool = False) -> int:
    """Returns how many separately encoded arrays a compressed allreduce adds up.

    On several hosts that is one per host, whose ranks first sum their arrays. On one host, or with `intra_node`, it is
    one per rank.
    """
    hosts = len(set(comm._node_of)) if comm.size > 2 and not intra_node else 1
    return hosts if hosts > 1 else int(comm.size)


def chunk_encoding(operation: str, codec: Any, feedback: Any, step: int | None, intra_node: bool) -> dict[str, Any]:
    """Validates the compression arguments of allgather or reduce_scatter, which encode each rank's chunk separately.

    Returns them as keyword arguments for the C++ core, or {} if there is no codec.
    """
    codec = checked_codec(operation, codec, feedback, step, intra_node)
    if codec is None:
        return {}
    if getattr(codec, "needs_matrices", False):
        raise InvalidArgument(
            f"{operation}: got {type(codec).__name__}, which supports only allreduce, wanted a codec that encodes an "
            'array by itself, such as "int8"'
        )
    return {"codec": codecs().encoder_of(codec), "feedback": feedback, "step": step, "intra_node": intra_node}

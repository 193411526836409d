"""Checks the compression arguments of collectives, and converts them for the core."""

from functools import cache
from types import SimpleNamespace
from typing import Any

from ..errors import InvalidArgument
from .channel import Channel


@cache
def codecs() -> SimpleNamespace:
    """Imports, once, the names that calls with a codec need.

    torch's backend makes no such call, and an import statement in each call would slow it down.
    """
    from ..codec import base, feedback
    from ..codec.parse import named

    return SimpleNamespace(named=named, encoder_of=base.encoder_of, Feedback=feedback.Feedback)


def checked_codec(operation: str, codec: Any, feedback: Any, step: int | None, intra_node: bool) -> Any:
    """Returns the codec that the argument `codec` names. Raises InvalidArgument unless the other arguments suit it."""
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
    """Returns the core's options for a collective that encodes each chunk separately."""
    codec = checked_codec(operation, codec, feedback, step, intra_node)
    if codec is None:
        return {}
    if getattr(codec, "needs_matrices", False):
        raise InvalidArgument(
            f"{operation}: got {type(codec).__name__}, which supports only allreduce, wanted a codec that encodes an "
            'array by itself, such as "int8"'
        )
    return {"codec": codecs().encoder_of(codec), "feedback": feedback, "step": step, "intra_node": intra_node}

"""The bucket of gradients that an optimizer or hook passes to its Reducer for one collective."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from ...comm import Communicator
from ...comm.channel import Channel
from ...comm.encoding import chunk_encoding
from ...comm.internal import call, link_speed, node_of

if TYPE_CHECKING:
    from .store import View


class Work(Protocol):
    """The handle of a bucket's pending collective."""

    def wait(self) -> object: ...


@dataclass(slots=True)
class Bucket:
    """Gradients that are reduced together.

    gradients: one array, or a list of flat arrays.
    view: the gradients' layout and error-feedback residual. If it is None, they bypass the codec.
    matrices: the same memory in the shapes of the parameters. Low-rank codecs and rotations need them.
    out: gets the result, which otherwise replaces the gradients.
    is_scattered: the collective is a reduce-scatter. `counts` has the chunks' lengths if they differ.
    operator: the collective's arguments `op` and, if it has one, `factor`.
    step: the step number for schedules and random numbers, if it differs from the reducer's count.
    number: its index among the compressed buckets, which selects the communicator if buckets alternate between two.
    is_hidden: later buckets hide its latency, so its all-reduce should minimize bytes rather than rounds.
    """

    gradients: Any
    view: View | None = None
    matrices: Sequence[Any] = ()
    out: Any = None
    is_scattered: bool = False
    counts: Sequence[int] | None = None
    operator: Mapping[str, Any] = field(default_factory=lambda: {"op": "avg"})
    step: int | None = None
    number: int = 0
    is_hidden: bool = False

    def send(self, channel: Channel, *, wait: bool = False, **encoding: Any) -> Any:
        """Starts the bucket's collective. encoding: its compression arguments, such as codec and feedback."""
        x = self.gradients
        if self.is_scattered:  # No front end scatters by a process group.
            comm: Any = channel
            return comm.reduce_scatter(x, self.out, **self.operator, counts=self.counts, wait=wait, **encoding)
        if self.is_hidden and isinstance(channel, Communicator) and _may_trade_bytes_for_latency(channel, encoding):
            arrays = x if isinstance(x, list) else [x]
            if arrays[0].is_cpu or len(set(node_of(channel))) == channel.size:  # Only such GPUs overlap their calls.
                options = {**self.operator, **(encoding and chunk_encoding("allreduce", **encoding))}
                return call(channel, "allreduce", arrays, arrays, arrays, wait, **options, is_hidden=True)
        return channel.allreduce(x, **self.operator, out=self.out, wait=wait, **encoding)


def _may_trade_bytes_for_latency(comm: Communicator, encoding: Mapping[str, Any]) -> bool:
    """Returns whether an all-reduce may choose an algorithm that sends more bytes in fewer rounds.

    With a sparse codec this is False, since such an algorithm also keeps more of the selected elements in the result.
    """
    link = link_speed(comm)
    return not encoding or bool(link and link.round_trip and not encoding["codec"].is_sparse)

"""The exchange of weight changes under error reset, for torch and for Keras.

Each step sends only one fragment of the model: one of FRAGMENTS slices of every tensor's rows.
"""

import dataclasses
from typing import Any

from ...codec import Codec, TileTopK
from ...codec.feedback import Feedback
from ...comm import Communicator
from ...comm.internal import await_devices, expects_losses, node_of, site_of
from ...errors import PeerFailed

# A step sends from one of so many fragments, at as many times the ratio. Positions then take fewer bits, and the
# buffers of the exchange are smaller. docs/performance/training.md has the losses.
FRAGMENTS = 4
# A host sends its entries to all peers, so up to four hosts send 50 times fewer bytes.
_DEFAULT_TOPK_RATIO, _MAX_PEERS = 0.135, 3


def fragment_of(tensor: Any, step: int) -> Any:
    """Returns the rows of `tensor` that are sent at `step`. Splitting each tensor keeps fragments about equal."""
    rows, fragment = tensor if tensor.ndim else tensor[None], step % FRAGMENTS
    return rows[len(rows) * fragment // FRAGMENTS : len(rows) * (fragment + 1) // FRAGMENTS]


def codec_of_fragment(codec: Codec) -> Codec:
    """Returns the codec for a step that sends only one fragment, which is 1/FRAGMENTS of each tensor's rows.

    A sparse codec's ratio is a fraction of the whole model, so the result has FRAGMENTS times that ratio, at most 1.
    """
    ratio = getattr(codec, "ratio", 0)
    if not (codec.is_sparse and ratio and dataclasses.is_dataclass(codec)):
        return codec
    return dataclasses.replace(codec, ratio=min(1.0, FRAGMENTS * ratio))


def start_mean(comm: Communicator, changes: Any, codec: Codec | None, feedback: Feedback, step: int) -> Any:
    """Starts the in-place average of one fragment's weight changes over ranks, and returns its Work.

    A host with several ranks encodes the sum of their changes. Each element of the host's compression error then ends
    up on only one of its ranks, so the caller must spread the error with HostMean.

    codec: None selects TileTopK, at a ratio that depends on the number of senders.
    """
    by_host = _sends_by_host(comm)
    codec = codec or TileTopK(_DEFAULT_TOPK_RATIO / min(max(senders_of(comm) - 1, 1), _MAX_PEERS))
    return comm.allreduce(
        changes,
        op="avg",
        codec=codec_of_fragment(codec.at(step)),
        feedback=feedback,
        step=step,
        # The default could encode once for a whole site, and leave one host with the error of all.
        algo="pairwise" if by_host and len(set(site_of(comm))) > 1 else None,
        intra_node=not by_host,
        wait=False,
    )


class HostMean:
    """Averages among the ranks of this rank's host, in shared memory.

    Error reset uses it to share a host's compression error. A rank that kept the whole host's error in its own weights
    would move those elements several times too far.
    """

    def __init__(self) -> None:
        self._comm: Communicator | None = None
        self._host_comm: Communicator | None = None

    def connect(self, comm: Communicator) -> None:
        """Forms the group of the ranks on this rank's host. It is collective whenever `comm` is a new one."""
        if comm is not self._comm:
            self.close()
            self._host_comm = comm.split(node_of(comm)[comm.rank]) if _sends_by_host(comm) else None
            self._comm = comm

    @property
    def has_neighbours(self) -> bool:
        """Whether other ranks on this host contribute to the host's payload."""
        return self._host_comm is not None and self._host_comm.size > 1

    def of(self, values: Any, out: Any) -> Any:
        """Returns `out` with the mean of `values` over this host's ranks. Collective over the host.

        Returns `values` instead if this rank has no neighbours, or if one of them has failed.
        """
        if not (self._host_comm and self.has_neighbours):
            return values
        try:
            self._host_comm.allreduce(values, op="avg", out=out)
            if expects_losses(self._host_comm):  # Training would go on with whatever a failed kernel has left.
                await_devices(self._host_comm)
        except PeerFailed:  # The next exchange reports the loss, and does so on the other hosts too.
            return values
        return out

    def close(self) -> None:
        """Closes the intra-host communicator, so that the other ranks on this host stop waiting for this one."""
        if self._host_comm is not None:
            self._host_comm.close()
        self._comm = self._host_comm = None


def senders_of(comm: Communicator) -> int:
    """Returns how many payloads error reset sends in a step: one per host, or one per rank if there is one host."""
    return len(set(node_of(comm))) if _sends_by_host(comm) else comm.size


def _sends_by_host(comm: Communicator) -> bool:
    return 1 < len(set(node_of(comm))) < comm.size

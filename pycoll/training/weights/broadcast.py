"""broadcast_weights(): ranks compare their arguments, transfer the weights, and report their state after a failure."""

from typing import Any

import numpy as np

from ...base.arguments import check_whole
from ...base.logger import log
from ...comm import Communicator, ContinuingCommunicator
from ...comm.continuing import recovery_of
from ...comm.world import torchs_world
from ...errors import Error, InvalidArgument, MismatchError, PartitionLost, PeerFailed, Timeout, TransportError
from ...runtime.membership.lineage import lineage_of
from ...runtime.messages.agreement import agreement
from ...runtime.messages.requests import announce
from .aliases import tied_groups, ties_of
from .blocks import Block, blocks_of
from .receiver import Receiver
from .sender import Sender
from .tensors import tensors_of
from .transfer import Transfer

_CALLER = "broadcast_weights"
_STATE_TEXTS = {
    "old": "the old weights",
    "new": "the new weights",
    "mixed": "partly updated weights, which must not be used",
}


def broadcast_weights(weights: Any, root: int = 0, *, comm: Any = None, key: str | None = None) -> int:
    """Overwrites every rank's weights in place with the bits of rank `root`'s, and sends only what changed. Collective.

    The root keeps one copy in host memory until the communicator is closed, and sends the differences from it. Digests
    check the result. A receiver that is new, missed a version or changed its weights gets everything that it lacks.
    Tensors that change get a new version, so autograd refuses graphs of their former values; BatchNorm's running_mean
    and running_var do not.

    Args:
        weights: a torch module, or a mapping of names to torch tensors or NumPy arrays, such as a state dict. Names,
            shapes and dtypes must be the same on all ranks. Nothing else may use a receiver's weights during the call.
            Entries that are None are skipped.
        root: the sender's rank in `comm`. When it changes, the former root frees its copy.
        comm: a communicator, or a process group of the pycoll backend. Default: ``pycoll.init()``, with the ranks and
            the timeout of torch's present default group. A timeout that the program or PYCOLL_TIMEOUT has given pycoll
            takes precedence.
        key: names the root's copy. Without it, models with the same names, shapes and dtypes share one copy, which
            gives the right result but saves no bytes.

    Returns:
        The bytes of digests, patches and whole blocks that this rank received, or on the root, that it sent.

    Raises:
        InvalidArgument or MismatchError: on all ranks, before any weight is written.
        Error: the transfer failed. The exception's attribute `weights` says what this rank has: "old", "new" or
            "mixed". The next successful call repairs any of them.
    """
    call = _BroadcastCall(weights, root, key)
    try:
        if comm is None:
            with torchs_world() as world:
                return call.run(world)
        comm = getattr(comm, "communicator", comm)
        if isinstance(comm, ContinuingCommunicator):
            return call.run_among_survivors(comm)
        if not isinstance(comm, Communicator):
            raise InvalidArgument(
                f"{_CALLER}: comm is {comm!r}, wanted a communicator or a group of the pycoll backend"
            )
        return call.run(comm)
    except BaseException as error:
        vars(error)["weights"] = call.state
        if isinstance(error, Error) and not isinstance(error, (InvalidArgument, MismatchError)):
            error.args = (
                f"{_CALLER}: {str(error).removeprefix(f'{_CALLER}: ')}; this rank has {_STATE_TEXTS[call.state]}",
            )
        elif call.state == "mixed":
            log.warning("%s: after %r this rank has %s", _CALLER, error, _STATE_TEXTS[call.state])
        raise


class _BroadcastCall:
    """One call of broadcast_weights().

    `state` says which weights this rank has ("old", "new" or "mixed"), and persists when survivors retry the call.
    """

    def __init__(self, weights: Any, root: int, key: str | None) -> None:
        self._weights, self._root, self._key = weights, root, key
        self.state = "old"

    def run_among_survivors(self, comm: ContinuingCommunicator) -> int:
        recovery = recovery_of(comm)
        member = dict(enumerate(comm.members)).get(self._root) if isinstance(self._root, (int, np.integer)) else None

        def follow_root(loss: Error) -> None:
            if member in comm.members:
                self._root = comm.members.index(member)
            elif member is not None:
                raise loss

        return recovery.run(lambda: self.run(recovery.comm), follow_root)

    def run(self, comm: Communicator) -> int:
        key, blocks = self._agree_on_blocks(comm)
        if comm.size == 1 or not blocks:
            return 0
        transfer, role = Transfer(comm, self._root, blocks), None
        try:
            role = self._make_sender_or_receiver(comm, key, blocks)
            missing = transfer.run(role)
        except BaseException as error:
            if not isinstance(error, (PeerFailed, Timeout, PartitionLost)):
                announce(comm, error)  # The others would wait for this rank until their timeout.
            raise
        finally:
            if isinstance(role, Receiver):
                self._keep_or_roll_back(role)
        if missing.any():
            block, rank = np.argwhere(missing)[0].tolist()
            raise TransportError(
                f"the digest of {blocks[block].name} on rank {comm.world_rank(rank)} differs from the root's; "
                "another thread may be writing it, or its memory overlaps only on that rank"
            )
        return transfer.nbytes

    def _keep_or_roll_back(self, receiver: Receiver) -> None:
        before, self.state = self.state, "mixed"  # It stays so if the rollback is interrupted.
        try:
            if receiver.is_complete():
                self.state = "new"
            elif receiver.roll_back():
                self.state = before
        finally:
            if self.state != "old":
                receiver.raise_versions()

    def _agree_on_blocks(self, comm: Communicator) -> tuple[object, list[Block]]:
        """Checks that the ranks' arguments match. Returns the key of the root's cached copy, and the weights' blocks.

        The blocks have the same sizes on all ranks. Collective.
        """
        with agreement(comm, _CALLER) as facts:
            facts["root"] = self._root = check_whole(_CALLER, "root", self._root, 0, comm.size - 1)
            if comm.rank == self._root:
                self.state = "new"
            if not isinstance(self._key, str | None):
                raise InvalidArgument(f"{_CALLER}: key is {self._key!r}, wanted a string or None")
            facts["key"] = repr(self._key)
            tensors = tensors_of(self._weights, writable=comm.rank != self._root)
            layout = tuple((f"'{tensor.name}'", tensor.description) for tensor in tensors)
            facts.update(layout)
        ties = ties_of(tensors)
        groups = tied_groups(len(tensors), comm.allgather_object(ties))
        with agreement(comm, _CALLER):
            blocks = blocks_of(tensors, groups, ties)
            if comm.rank == self._root and (unequal := next((each for each in blocks if not each.views_agree()), None)):
                raise MismatchError(f"{_CALLER}: {unequal.name} are tied on a receiver, but differ on the root")
        return layout if self._key is None else self._key, blocks

    def _make_sender_or_receiver(self, comm: Communicator, key: object, blocks: list[Block]) -> Sender | Receiver:
        senders, sizes = lineage_of(comm).weight_senders, [block.nbytes for block in blocks]
        if key in senders and (comm.rank != self._root or senders[key].sizes != sizes):
            del senders[key]
        if comm.rank != self._root:
            return Receiver(blocks)
        if key not in senders:
            senders[key] = Sender(sizes)
        return senders[key]

"""Creates the communicators that XLA asks for.

XLA identifies a group only by its first device and by the caller's position in it, and asks only for groups that a
process does not have yet. So ranks could enter the same split() on behalf of different collectives. That cannot happen
if every computation includes all processes, and all processes have run equally many collectives. Both conditions are
checked.
"""

from collections import defaultdict
from contextlib import suppress

import jax
import numpy as np

from ..base.logger import log
from ..base.uncaught import uncaught_exception
from ..comm.communicator import Communicator
from ..errors import Error, MismatchError, Timeout
from ..runtime.messages.agreement import describe
from ..runtime.messages.requests import announce

_REMEDY = "give all meshes all devices in one order, or set PYCOLL_REPLACE_JAX=0"


class Groups:
    def __init__(self, world: Communicator) -> None:
        self.world = world
        self._communicators = [world]

    def split(self, color: int, key: int, calls: int) -> Communicator | str:
        """Returns the new group's communicator, or an error message. Collective.

        calls: the number of collectives since the last one that included all ranks.
        """
        try:
            self._check_devices()
            self._check_requests(color, key, calls)
            part = self.world.split(color, key)
        except Exception as error:
            log.error("%s", error)  # XLA reports an error of its own if the call is an all-to-all.
            self._abort(error)  # Otherwise this rank's next collective could pair with the peers' present one.
            return describe(error)
        assert part is not None
        self._communicators.append(part)
        return part

    def leave(self) -> None:
        """Finishes this process's pending JAX work and closes the communicators, just before JAX's exit handler.

        JAX's handler waits for all processes, which may in turn be waiting for this one in a collective: JAX dispatches
        asynchronously, so this process may not have run it yet. After an uncaught exception, the communicators are
        aborted instead.
        """
        if (error := uncaught_exception()) is not None:
            return self._abort(error)
        with suppress(Exception):  # The program has not asked for these results, and so not for their errors.
            # This array is long enough to be queued behind all earlier work, including that whose results were dropped.
            jax.block_until_ready([*jax.live_arrays("cpu"), jax.jit(abs)(np.zeros(1 << 16, np.float32))])
        for comm in reversed(self._communicators):
            with suppress(Error):
                comm.close()
        return None

    def _abort(self, error: BaseException) -> None:
        for comm in self._communicators:
            with suppress(Error):  # It has been closed meanwhile.
                announce(comm, error)

    def _check_devices(self) -> None:
        """Raises MismatchError unless JAX, and every sharded array, uses as many CPU devices as there are ranks."""
        counts = {jax.device_count("cpu")} | ({len(x.sharding.device_set) for x in jax.live_arrays("cpu")} - {1})
        if others := counts - {self.world.size}:
            raise self._mismatch_error(f"uses a mesh of {min(others)} devices, wanted one device on each of its ranks")

    def _check_requests(self, color: int, key: int, calls: int) -> None:
        try:
            requests = self.world.allgather(np.array([color, key, calls])).reshape(-1, 3).tolist()
        except Timeout:
            raise self._mismatch_error(
                f"needs a new group, but not all ranks did within {self.world.timeout:g} s"
            ) from None
        if any(request[2] != calls for request in requests):
            raise self._mismatch_error("needs a new group in another collective than some ranks, wanted the same one")
        keys = defaultdict(list)
        for first, position, _ in requests:
            keys[first].append(position)
        if any(sorted(positions) != list(range(self.world.size // len(keys))) for positions in keys.values()):
            raise self._mismatch_error("needs a new group, but the ranks' groups are not complete and of one size")

    def _mismatch_error(self, what: str) -> MismatchError:
        return MismatchError(f"JAX: rank {self.world.rank} of {self.world.size} {what}; {_REMEDY}")

"""The bucket size of a DistributedOptimizer with a codec. Checkpoints keep it, since a codec's results depend on it."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ...codec import Codec
from ...comm import Communicator
from ...comm.internal import link_speed
from ...training.gradients.auto.auto_codec import AutoCodec, is_networked
from ...training.gradients.bucket_size import auto_bytes, bucket_bytes, is_default, least_bytes
from ...training.state.checkpoint import entries_of
from . import Named

KEY, VERSION = "bucket_size", 1  # These belong to the entry in a state dict.


class BucketSizes:
    """Chooses the sizes of compressed and of dense buckets. Construction is collective.

    given: the optimizer's argument bucket_bytes.
    continues: ranks may be lost or join during training.
    """

    def __init__(self, comm: Communicator, given: int, codec: Codec, *, is_cpu: bool, continues: bool) -> None:
        self._requested_bytes, self._is_auto, self._is_cpu = int(given), isinstance(codec, AutoCodec), is_cpu
        link = link_speed(comm) if is_networked(comm) else None
        # A rank that joins later must arrive at the same buckets, and may have begun on another link.
        self._latency = link.round_trip / 2 if link and not continues else 0.0
        # A sparse codec selects within a bucket, so other buckets would change what a script means.
        self._is_tunable = is_default(given) and (self._is_auto or not codec.is_sparse)
        if link:  # One rank may name the default size, and another leave it out.
            self._is_tunable = bool(comm.allreduce(np.array([self._is_tunable], np.uint8), "min")[0])
        #: The smallest size for the link. None gives compressed buckets the size of dense ones.
        self.least = least_bytes(link, overlaps=is_cpu) if link and self._is_tunable else None

    def of(self, trained: Sequence[Named], least: int | None) -> int:
        """Returns the size in bytes of compressed buckets for these parameters.

        least: the minimum size, a current or earlier value of `self.least`. None gives the size of dense buckets.
        """
        if least is None:
            return self.dense(trained)
        return bucket_bytes(_bytes_of(trained), least, is_cpu=self._is_cpu)

    def dense(self, trained: Sequence[Named]) -> int:
        """Returns the size in bytes of dense buckets for these parameters."""
        return (
            auto_bytes(_bytes_of(trained), self._latency, self._requested_bytes)
            if self._is_auto
            else self._requested_bytes
        )

    def state_dict(self) -> dict[str, Any]:
        """Returns {"bucket_size": ...} with the minimum size of compressed buckets, or {} if there is no minimum."""
        return {} if self.least is None else {KEY: {"version": VERSION, "least": self.least}}

    @staticmethod
    def check(rank: int, state: Mapping[str, Any]) -> None:
        """Raises InvalidArgument if the "bucket_size" entry in `state` is damaged, or is from a later release."""
        if KEY in state:
            entries_of({"pycoll": state}, rank).part("pycoll").part(KEY).versioned(VERSION).whole("least", 1)

    def load(self, state: Mapping[str, Any]) -> None:
        """Loads the minimum bucket size from a checkpoint's "bucket_size" entry, if it has one."""
        if KEY in state:
            self.use(int(state[KEY]["least"]))

    def use(self, least: int | None) -> None:
        """Adopts the minimum size of a checkpoint or of another rank, unless the script has set bucket_bytes."""
        self.least = least if self._is_tunable else None


def _bytes_of(trained: Sequence[Named]) -> int:
    return sum(parameter.numel() * parameter.element_size() for _, parameter in trained)

"""Checksums of weights that should be bitwise equal on all ranks, and the repair or error when they differ."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from ...base.logger import counted, named_ranks
from ...comm import Communicator
from ...errors import MismatchError
from ...runtime.environment.settings import on_divergence
from ...runtime.messages.agreement import all_equal, extremes_of
from .host_copy import HostCopy

if TYPE_CHECKING:
    import torch

INTERVAL = 32  # Steps from one comparison of ranks to the next.
_LONGEST_INTERVAL = 1024  # Each repair sends whole tensors, so it doubles the interval, up to this.


class Checksums:
    """Periodic checksums of this rank's weights, to detect ranks that have diverged.

    An OptionWatch compares them between ranks, within a message that it sends anyway.
    """

    def __init__(self) -> None:
        self.is_on = on_divergence() != "off"
        self.reset()

    def reset(self) -> None:
        """Restarts the interval. All ranks call it at the same step, so that new ranks' step counts match the rest."""
        self.may_differ = False  # All ranks know that the tensors must be compared.
        self._interval = INTERVAL
        self._steps_since_checksums = 1  # The checksums are then ready in the step before a comparison.
        self._names: list[str] = []
        self._read_checksums: Callable[[], list[int]] = list

    def advance(self, steps: int, named: Iterable[tuple[str, torch.Tensor]]) -> None:
        """Counts steps, and takes new checksums of these tensors when they are due. Does not wait for a device."""
        self._steps_since_checksums += steps
        if self.is_on and self._steps_since_checksums >= self._interval:
            self._steps_since_checksums = 0
            by_name = dict(named)
            self._names, self._read_checksums = list(by_name), start_checksums(by_name.values())

    def latest(self) -> dict[str, int]:
        """Returns the latest checksums, by the tensors' names."""
        return dict(zip(self._names, self._read_checksums(), strict=True))

    def discard(self) -> None:
        """Drops the latest checksums, once they have been compared."""
        self._names, self._read_checksums, self.may_differ = [], list, False

    def note_repair(self) -> None:
        """Doubles the interval between checks. Call it after equalize() has repaired tensors, which is costly."""
        self._interval = min(2 * self._interval, _LONGEST_INTERVAL)


def equalize(caller: str, comm: Communicator, named: Sequence[tuple[str, torch.Tensor]]) -> bool:
    """Gives all ranks rank 0's values of tensors that differ by rounding. Returns whether any differed. Collective.

    Raises MismatchError on all ranks if a tensor differs by more than rounding.
    """
    own = checksums_of(tensor for _, tensor in named)
    if all_equal(comm.allreduce(extremes_of(own), "max")):
        return False
    by_tensor = list(zip(*comm.allgather_object(own), strict=True))
    unrepaired = [
        i for i, values in enumerate(by_tensor) if len(set(values)) > 1 and not _repair(comm, named[i][1].detach())
    ]
    if diverged := sorted(set().union(*comm.allgather_object(unrepaired))):
        raise divergence(caller, comm, [named[i][0] for i in diverged], by_tensor[diverged[0]])
    return True


def checksums_of(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Returns a checksum for each tensor. It waits for their device."""
    return start_checksums(tensors)()


def start_checksums(tensors: Iterable[torch.Tensor]) -> Callable[[], list[int]]:
    """Starts to compute checksums_of() the tensors. Only the function that it returns may wait for their device."""
    import torch

    sums = [_checksum(tensor.detach()) for tensor in tensors]
    if not sums:
        return list
    on_host = HostCopy(torch.stack([each.to(sums[0].device) for each in sums]))
    return lambda: on_host.get().tolist()


def divergence(
    caller: str,
    comm: Communicator,
    names: Sequence[str],
    values: Sequence[object],
    advice: str = "load or edit weights on all ranks alike, or before the optimizer is wrapped",
) -> MismatchError:
    """Returns the MismatchError for the tensors `names`, which differ between ranks.

    values: each rank's checksum of the first of these tensors.
    """
    usual = Counter(values).most_common(1)[0][0]  # A tie goes to the lowest rank.
    outliers = named_ranks(comm.world_rank(rank) for rank, value in enumerate(values) if value != usual)
    more = f", and {counted(len(names) - 1, 'other tensor')} too" if names[1:] else ""
    return MismatchError(
        f"{caller}: the ranks' models have diverged: '{names[0]}' on {outliers} differs from that on the other "
        f"{counted(values.count(usual), 'rank')}{more}; {advice} (see docs/reference/optimizers.md#replica-check)"
    )


def rounding_of(epsilon: float) -> float:
    """Returns the relative difference that rounding may cause between replicas. epsilon: the dtype's machine epsilon.

    1e-4 allows one float32 rounding error in each step of the longest interval between checks. A 16-bit value is
    rounded from float32, so its own last bit seldom differs.
    """
    return max(1e-4, 2 * epsilon)


def _repair(comm: Communicator, tensor: torch.Tensor) -> bool:
    """Takes rank 0's values if they are close to this rank's, and returns whether they were. Collective."""
    import torch

    first = tensor.clone(memory_format=torch.contiguous_format)
    comm.broadcast(first, 0)
    limit = rounding_of(torch.finfo(first.dtype).eps) * first.abs().nan_to_num(0, 0).max().item()
    is_close = torch.allclose(tensor, first, rtol=0, atol=limit, equal_nan=True)
    if is_close:
        tensor.data.copy_(first)
    return is_close


def _checksum(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the wrapping sum of the elements' bits as integers. It is exact, so its order does not matter."""
    import torch

    real = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
    word = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[real.element_size()]
    return real.view(word).sum(dtype=word)

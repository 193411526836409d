"""Skips the tensors of a broadcast that all ranks already have, such as a pretrained model, to spare a slow link."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from ..._core import block_digest
from ...comm.channel import Channel

_MIN_TENSOR_BYTES, _MIN_TOTAL_BYTES = 256, 32 << 10  # Smaller tensors and broadcasts are sent without comparing.
_CHEAP_COMPARISON_BYTES = 32 << 20  # So much is compared in milliseconds, which is not worth timing the link for.
_CHUNK_BYTES = 16 << 20  # So much of a GPU's tensor is in host memory at a time.
_SAMPLE_DIVISOR = 64  # The link is timed with one byte in so many.
_MIN_SPEEDUP = 2.0  # Comparing must be so many times as fast as sending.
_FIRST_PAUSE, _LONGEST_PAUSE = 8, 1024  # Where it was not, comparing is retried after so many broadcasts.

Send = Callable[[list[torch.Tensor]], object]


@dataclass
class _ComparisonHistory:
    """For broadcasts with the same tensor sizes: whether checking that all ranks have them already beats sending them.

    resumes: the check is skipped until `calls` reaches this value.
    """

    calls: int = 0
    resumes: int = 0
    pause: int = _FIRST_PAUSE
    pays: bool = False


class EqualTensors:
    """Broadcasts tensors within one group that spans hosts, skipping tensors that are already equal on all ranks.

    All ranks skip the same tensors, since they decide from all-reduced digests and timings.
    """

    def __init__(self) -> None:
        self._histories: dict[tuple[int, ...], _ComparisonHistory] = {}

    def broadcast(self, comm: Channel, tensors: Sequence[torch.Tensor], send: Send) -> None:
        """Has the effect of send(tensors), but may skip those that all ranks have already. Collective."""
        large = [each for each in tensors if is_plain(each) and each.nbytes >= _MIN_TENSOR_BYTES]
        sizes, done = tuple(each.nbytes for each in large), []
        if sum(sizes) >= _MIN_TOTAL_BYTES:
            history = self._histories.setdefault(sizes, _ComparisonHistory())
            history.calls += 1
            if history.calls == 1:
                done = (
                    _equal_on_all_ranks(comm, large)
                    if sum(sizes) <= _CHEAP_COMPARISON_BYTES or _is_link_slow(comm, large, send)
                    else []
                )
            elif history.calls >= history.resumes:
                done = _compare_again(comm, large, send, history)
        ids = set(map(id, done))
        if rest := [each for each in tensors if id(each) not in ids]:
            send(rest)


def _compare_again(
    comm: Channel, large: list[torch.Tensor], send: Send, history: _ComparisonHistory
) -> list[torch.Tensor]:
    """Returns the tensors that are already equal on all ranks, in a recurring broadcast such as that of DDP's buffers.

    It times this check against sending the tensors, and suspends the check for a while if it saves no time.
    """
    comparing, equal = _time_call(large, lambda: _equal_on_all_ranks(comm, large))
    if sum(each.nbytes for each in equal) < _MIN_TOTAL_BYTES:
        history.pays = False
    elif not history.pays:
        history.pays = _is_comparing_faster(comm, comparing, _time_call(large, lambda: send(equal))[0])
    if not history.pays:
        history.resumes, history.pause = history.calls + history.pause, min(2 * history.pause, _LONGEST_PAUSE)
    return equal


def _is_link_slow(comm: Channel, large: list[torch.Tensor], send: Send) -> bool:
    count = min(sum(each.nbytes for each in large) // _SAMPLE_DIVISOR, _CHUNK_BYTES)
    noise = np.random.default_rng(0).integers(256, size=count, dtype=np.uint8)  # Lossless compression leaves it whole.
    sample = torch.from_numpy(noise).to(large[0].device)
    comparing = min(_time_call(large, lambda: digest_of(sample))[0] for _ in range(3))
    comm.allreduce(np.zeros(1), "max")  # No rank's time is to include another's delay.
    return _is_comparing_faster(comm, comparing, _time_call(large, lambda: send([sample]))[0])


def _is_comparing_faster(comm: Channel, comparing: float, sending: float) -> bool:
    """Returns whether comparing the ranks' digests is clearly faster than sending the tensors. Collective.

    It uses the shortest `comparing` time of any rank, since that rank has waited for no other, and the longest
    `sending` time.
    """
    least, most = comm.allreduce(np.array([-comparing, sending]), "max")
    return bool(-least * _MIN_SPEEDUP < most)


def _time_call(tensors: list[torch.Tensor], call: Callable[[], Any]) -> tuple[float, Any]:
    def now() -> float:
        if tensors[0].is_cuda:
            torch.cuda.current_stream(tensors[0].device).synchronize()
        return time.perf_counter()

    begin, result = now(), call()
    return now() - begin, result


def _equal_on_all_ranks(comm: Channel, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Returns the tensors that have the same bits on all ranks. Collective."""
    digests = np.array(list(map(digest_of, tensors)), np.uint64).view(np.int64)
    most, inverted_least = comm.allreduce(np.stack([digests, ~digests]), "max")
    return [each for each, is_equal in zip(tensors, most == ~inverted_least, strict=True) if is_equal]


def digest_of(tensor: torch.Tensor) -> int:
    """Returns a 64-bit hash of the tensor's bytes."""
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous().view(-1).view(torch.uint8)
    # Tensor.numpy() would forbid a later resize_().
    digests = [block_digest(np.from_dlpack(chunk.cpu())) for chunk in flat.split(_CHUNK_BYTES)]
    return block_digest(np.array(digests, np.uint64).view(np.uint8))


def is_plain(tensor: torch.Tensor) -> bool:
    """Returns whether this is an ordinary strided tensor on the CPU or a CUDA device, as digest_of() requires."""
    is_strided = type(tensor.detach()) is torch.Tensor and tensor.layout == torch.strided and not tensor.is_quantized
    return is_strided and (tensor.is_cpu or tensor.is_cuda)

"""A model that holds either the weights that all ranks share, or this rank's own."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch

from ..buckets import Named, is_frozen
from ..buckets.base import recast_error
from ..checks.samples import SAMPLE_SIZE, sample_indices

_CHUNK = 1 << 15  # A swap takes so many elements at a time on the CPU, which then stay in the cache.
_LOAD = 0.1  # An edit by more than this share of a parameter's norm is a load, unlike a clamp or a normalization.


class TwoWeights:
    """This rank's own weights are the shared ones plus its residuals. One spare tensor for each parameter holds the
    residual while the model has the shared weights, and the shared weights while the model has its own.

    Values are swapped, not pointers, because cuDNN, CUDA graphs and some optimizers keep a parameter's address.
    """

    def __init__(self) -> None:
        self.named: list[Named] = []
        self.spares: list[torch.Tensor] = []
        self.is_own = False
        self._sample: torch.Tensor | None = None  # It is of the shared weights, as the last step has left them.
        self._versions: list[int] = []

    def add(self, named: Sequence[Named]) -> None:
        """Takes further parameters, while the model has the shared weights."""
        self.named += named
        self.spares += [torch.zeros_like(parameter.data) for _, parameter in named]
        self._sample = None

    def weights(self) -> list[torch.Tensor]:
        """The parameters' memory. A write to it does not invalidate what autograd has saved."""
        return [parameter.data for _, parameter in self.named]

    def forget_sample(self) -> None:
        """The next weights count as fitting the residuals, because both come from a checkpoint."""
        self._sample = None

    def drop_loaded(self) -> set[int] | torch.Tensor:
        """Clears the residuals of the parameters that the script has loaded since the last step, and returns their
        indices. It looks at shared weights only, so all ranks find the same.

        On a GPU it returns a mask over the parameters instead, since reading that would block the host in every step.
        """
        self._check_types()
        before, self._sample = self._sample, None
        if before is None:
            return set()
        now = _sample(self.weights())
        if not now.is_cuda and torch.equal(before, now):
            return set()
        is_kept = (now - before).norm(dim=1) <= _LOAD * before.norm(dim=1)  # NaN counts as replaced.
        if now.is_cuda:
            mask = ~is_kept & (before != now).any()
            for spare, is_loaded in zip(self.spares, mask, strict=True):
                spare.masked_fill_(is_loaded, 0)
            return mask
        loaded = {i for i, keeps in enumerate(is_kept.tolist()) if not keeps}
        for i in loaded:
            self.spares[i].zero_()
        return loaded

    def use_own(self) -> None:
        """Gives the model this rank's weights."""
        for weights, spare, scratch in self._chunks():
            own = torch.add(weights, spare, out=scratch)
            spare.copy_(weights)
            weights.copy_(own)
        self.is_own, self._versions = True, [parameter._version for _, parameter in self.named]

    def take_loaded(self) -> set[int]:
        """Before a step or use_shared(): makes a model that was loaded over this rank's own weights the shared one.
        Returns the indices of the loaded parameters."""
        written = [i for i, (_, p) in enumerate(self.named) if p._version != self._versions[i]]
        if not written:
            return set()
        self._check_types()
        weights = self.weights()
        now, shared = _sample(weights), _sample(self.spares)
        # The ranks' weights differ, so only a change far beyond that is the same finding on all of them.
        if (now - shared).norm() <= 3 * _LOAD * shared.norm():
            return set()
        for i in written:
            self.spares[i].copy_(weights[i])
        return set(written)

    def use_shared(self) -> None:
        """Gives the model the shared weights. A frozen parameter loses its residual, so that it comes to rest."""
        for weights, spare, scratch in self._chunks():
            residual = torch.sub(weights, spare, out=scratch)
            weights.copy_(spare)
            spare.copy_(residual)
        for (_, parameter), spare in zip(self.named, self.spares, strict=True):
            if is_frozen(parameter):
                spare.zero_()
        self.is_own, self._sample = False, _sample(self.weights())

    def _chunks(self) -> Iterator[tuple[torch.Tensor, torch.Tensor, torch.Tensor | None]]:
        """Parts of the weights and the spares, each with temporary memory if it can share that with the others."""
        size = _CHUNK * torch.get_num_threads()
        for weights, spare in zip(self.weights(), self.spares, strict=True):
            if weights.numel() <= size or weights.is_cuda or not (weights.is_contiguous() and spare.is_contiguous()):
                yield weights, spare, None
                continue
            scratch = weights.new_empty(size)
            for one, other in zip(weights.view(-1).split(size), spare.view(-1).split(size), strict=True):
                yield one, other, scratch if one.numel() == size else None

    def _check_types(self) -> None:
        for (name, parameter), spare in zip(self.named, self.spares, strict=True):
            if (parameter.dtype, parameter.shape, parameter.device) != (spare.dtype, spare.shape, spare.device):
                raise recast_error(name)


def _sample(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """A row for each tensor."""
    rows = [t.take(sample_indices(t.numel(), t.device)) if t.numel() else t.new_zeros(SAMPLE_SIZE) for t in tensors]
    return torch.cat(rows).view(-1, SAMPLE_SIZE).float() if rows else torch.zeros(0, SAMPLE_SIZE)

"""A model that holds either the weights that all ranks share, or this rank's own."""

from collections.abc import Sequence

import torch

from ..buckets import Named, is_frozen
from ..buckets.base import recast_error
from .tensor_groups import Sampler, TensorGroup, groups_of

# A swap takes so many elements at a time. On the CPU they stay in the cache, and on a GPU they bound the memory.
_CPU_CHUNK, _GPU_CHUNK = 1 << 15, 1 << 25
# An edit by more than this share of a parameter's norm is a load, unlike a clamp or a normalization.
_LOAD_THRESHOLD = 0.1

Tensors = list[torch.Tensor]


class TwoWeights:
    """Swaps a model between the weights that all ranks share and this rank's own, which add its residuals to them.

    Each parameter has one spare tensor. It holds the residual while the model has the shared weights, and the shared
    weights while the model has this rank's own.

    Values are swapped, not pointers, because cuDNN, CUDA graphs and some optimizers keep a parameter's address.
    """

    def __init__(self) -> None:
        self.named: list[Named] = []
        self.spares: list[torch.Tensor] = []
        self.groups: list[TensorGroup] = []  # They hold the spares.
        self.is_own = False
        self._sampler = Sampler([], [])
        self._sample: torch.Tensor | None = None  # A sample of the shared weights after the last step.
        self._versions: list[int] = []

    def add(self, named: Sequence[Named]) -> None:
        """Adds parameters. Call it while the model holds the shared weights, not this rank's own."""
        groups = groups_of([parameter.data for _, parameter in named], first=len(self.named))
        spares = {i: spare for group in groups for i, spare in zip(group.indices, group.tensors, strict=True)}
        self.named += named
        self.groups += groups
        self.spares += [spares[i] for i in sorted(spares)]
        self._sampler = Sampler(self.spares, self.groups)
        self._sample = None

    def weights(self) -> list[torch.Tensor]:
        """Returns the parameters' memory. A write to it does not invalidate what autograd has saved."""
        return [parameter.data for _, parameter in self.named]

    def forget_sample(self) -> None:
        """Makes the next drop_loaded() keep all residuals, since they come from the same checkpoint as the weights."""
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
        now = self._sampler.sample(self.weights())
        if not now.is_cuda and torch.equal(before, now):
            return set()
        is_kept = (now - before).norm(dim=1) <= _LOAD_THRESHOLD * before.norm(dim=1)  # NaN counts as replaced.
        if now.is_cuda:
            mask = ~is_kept & (before != now).any()
            for group in self.groups:
                group.flat.masked_fill_(group.segments.spread(mask), 0)
            return mask
        loaded = {i for i, keeps in enumerate(is_kept.tolist()) if not keeps}
        for i in loaded:
            self.spares[i].zero_()
        return loaded

    def use_own(self) -> None:
        """Puts this rank's own weights, which are the shared weights plus its residuals, into the model."""
        self._swap(self.weights(), self.spares, sign=1)
        self.is_own, self._versions = True, [parameter._version for _, parameter in self.named]

    def take_loaded(self) -> set[int]:
        """Makes weights that the script has loaded since use_own() the new shared weights, and returns their indices.

        Call it before a step or use_shared().
        """
        written = [i for i, (_, p) in enumerate(self.named) if p._version != self._versions[i]]
        if not written:
            return set()
        self._check_types()
        weights = self.weights()
        now, shared = self._sampler.sample(weights), self._sampler.sample(self.spares)
        # The ranks' weights differ, so all ranks detect only a change that is far larger than that difference.
        if (now - shared).norm() <= 3 * _LOAD_THRESHOLD * shared.norm():
            return set()
        for i in written:
            self.spares[i].copy_(weights[i])
        return set(written)

    def use_shared(self) -> None:
        """Gives the model the shared weights. A frozen parameter loses its residual, so that it stops changing."""
        self._swap(self.spares, self.weights(), sign=-1)
        if frozen := [spare for (_, p), spare in zip(self.named, self.spares, strict=True) if is_frozen(p)]:
            torch._foreach_zero_(frozen)
        self.is_own, self._sample = False, self._sampler.sample(self.weights())

    def _swap(self, shared: Tensors, other: Tensors, sign: int) -> None:
        """Sets `shared, other = other + sign * shared, shared`, in place and in batches of bounded size."""
        for group in self.groups:
            size = _GPU_CHUNK if group.flat.is_cuda else _CPU_CHUNK * torch.get_num_threads()
            batch: list[tuple[torch.Tensor, torch.Tensor]] = []
            count = 0
            for i in group.indices:
                if shared[i].numel() > size and shared[i].is_contiguous() and other[i].is_contiguous():
                    _swap_in_chunks(shared[i].view(-1), other[i].view(-1), sign, size)
                    continue
                if count + shared[i].numel() > size:
                    _swap_batch(batch, sign)
                    batch, count = [], 0
                batch.append((shared[i], other[i]))
                count += shared[i].numel()
            _swap_batch(batch, sign)

    def _check_types(self) -> None:
        for (name, parameter), spare in zip(self.named, self.spares, strict=True):
            if (parameter.dtype, parameter.shape, parameter.device) != (spare.dtype, spare.shape, spare.device):
                raise recast_error(name)


def _swap_batch(pairs: list[tuple[torch.Tensor, torch.Tensor]], sign: int) -> None:
    if pairs:
        shared, other = zip(*pairs, strict=True)
        sums = torch._foreach_add(other, shared, alpha=sign)
        torch._foreach_copy_(other, shared)
        torch._foreach_copy_(shared, sums)


def _swap_in_chunks(shared: torch.Tensor, other: torch.Tensor, sign: int, size: int) -> None:
    scratch = shared.new_empty(size)
    for source, target in zip(shared.split(size), other.split(size), strict=True):
        sums = torch.add(target, source, alpha=sign, out=scratch if source.numel() == size else None)
        target.copy_(source)
        source.copy_(sums)

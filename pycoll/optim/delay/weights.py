"""The two sets of weights under delay=1.

The shared weights are the same on all ranks. The trial weights are this rank's prediction of the shared weights after
the update that is still in flight.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch

from ...errors import Error
from ...training.state.checksums import checksums_of, start_checksums
from ..buckets import Named
from ..buckets.base import recast_error

Tensors = list[torch.Tensor]


class TrialWeights:
    """Stores the weights that all ranks share and this rank's trial (predicted) weights, and puts either in the model.

    Checksums reveal if the script edits them. Values are copied, because cuDNN and CUDA graphs keep a parameter's
    address.
    """

    def __init__(self) -> None:
        self.named: list[Named] = []
        #: These stay as they are while gradients travel, so the buckets use them as their parameters.
        self.shared: Tensors = []
        self._trial_weights: Tensors = []
        # These return the checksums, which a GPU computes meanwhile.
        self._shared_sums: Callable[[], list[int]] = list
        self._trial_sums: Callable[[], list[int]] = list
        self._is_shared_copy_current = False  # `shared` has the weights of those checksums.
        self.has_trial = False
        self.is_trial = False  # The model has the trial weights.
        self.refuses_edits = False

    def add(self, named: Sequence[Named]) -> None:
        """Adds parameters. Call it while the model holds the shared weights, not the trial weights."""
        self.named += named
        self.shared += [parameter.detach().clone().requires_grad_() for _, parameter in named]
        self._trial_weights += [torch.empty_like(parameter, requires_grad=False) for _, parameter in named]
        self.has_trial = False

    def keep_shared(self) -> None:
        """Saves the model's present weights as the shared ones."""
        self._shared_sums = self._start_checksums()
        _copy(self.shared, self._weights())
        self._is_shared_copy_current = True

    @property
    def is_edited(self) -> bool:
        """Whether the script has changed the shared weights since keep_shared()."""
        if self.is_trial:
            return False
        # While a moving average is swapped in, this runs for every layer, so the smallest parameter is checked first.
        self._check_types()
        pairs = sorted(zip(self._weights(), self._shared_sums(), strict=False), key=lambda pair: pair[0].numel())
        if any(checksums_of([smallest]) != [wanted] for smallest, wanted in pairs[:1]):
            return True
        return self._differs_from_shared()

    @contextmanager
    def making_trial(self) -> Iterator[None]:
        """Returns a context for the trial step, in which the parameters point at a copy of the shared weights.

        On exit, the updated copy becomes the trial weights, and the parameters point at their own memory again.
        """
        weights = self._weights()
        _copy(self._trial_weights, weights)
        self._point_to(self._trial_weights)
        try:
            yield
            self._trial_weights, self._trial_sums, self.has_trial = self._weights(), self._start_checksums(), True
        finally:
            self._point_to(weights)

    def use_trial(self) -> None:
        """Copies the trial weights into the model, unless the script has edited the shared weights.

        Such an edit discards the trial weights, and raises Error if `refuses_edits` is set.
        """
        if self.is_trial or not (self.has_trial or self.refuses_edits):
            return
        if self._differs_from_shared():
            self.has_trial = False
            if self.refuses_edits:
                raise self.edited()
        if self.has_trial:
            if not self._is_shared_copy_current:
                self.keep_shared()
            _copy(self._weights(), self._trial_weights)
            self.is_trial = True

    def use_shared(self) -> None:
        """Gives the model the shared weights. Raises Error if the script has edited the trial weights."""
        if not self.is_trial:
            return
        name = self._first_changed(self._trial_sums())
        _copy(self._weights(), self.shared)
        self.is_trial = False
        if name:
            raise Error(
                f"DistributedOptimizer: parameter '{name}' was changed between a forward and its backward pass, which "
                "delay=1 would undo; change it in a hook of optimizer.register_step_post_hook(), or use no delay"
            )

    def edited(self) -> Error:
        """Returns the error for an edit of the shared weights that the delayed update would undo."""
        name = self._first_changed(self._shared_sums())
        return Error(
            f"DistributedOptimizer: parameter '{name}' was changed after step(), but "
            "with delay=1 that step's update is still to come; clamp or mask weights in a hook of "
            "optimizer.register_step_post_hook(), and call optimizer.synchronize() before any other change"
        )

    def state_dict(self) -> dict[str, object]:
        """Returns the trial weights, and the checksums of the shared weights that they belong to."""
        trial = [each.to("cpu", copy=True) for each in self._trial_weights] if self.has_trial else []
        return {"weights": trial, "checksums": self._shared_sums() if trial else []}

    def load(self, trial: Tensors, sums: list[int]) -> None:
        """Loads trial weights, and the checksums of the shared weights that they belong to.

        The model may be loaded before or after. If it does not match the checksums, the trial weights are not used.
        """
        self.has_trial = [(x.shape, x.dtype) for x in trial] == [(x.shape, x.dtype) for x in self._trial_weights]
        if self.has_trial:
            for own, saved in zip(self._trial_weights, trial, strict=True):
                own.copy_(saved)
            self._shared_sums, self._trial_sums = sums.copy, start_checksums(self._trial_weights)
            self._is_shared_copy_current = False

    def _weights(self) -> Tensors:
        """Returns the parameters' memory. A write to it does not invalidate what autograd has saved."""
        return [parameter.data for _, parameter in self.named]

    def _point_to(self, tensors: Tensors) -> None:
        for (_, parameter), tensor in zip(self.named, tensors, strict=True):
            parameter.data = tensor

    def _check_types(self) -> None:
        for (name, parameter), copy in zip(self.named, self.shared, strict=True):
            if (parameter.dtype, parameter.shape, parameter.device) != (copy.dtype, copy.shape, copy.device):
                raise recast_error(name)

    def _start_checksums(self) -> Callable[[], list[int]]:
        self._check_types()
        return start_checksums(self._weights())

    def _differs_from_shared(self) -> bool:
        return self._start_checksums()() != self._shared_sums()

    def _first_changed(self, sums: list[int]) -> str:
        triples = zip(self.named, self._start_checksums()(), sums, strict=False)
        return next((name for (name, _), actual, expected in triples if actual != expected), "")


@torch.no_grad()
def _copy(targets: Tensors, sources: Tensors) -> None:
    if targets:
        torch._foreach_copy_(targets, sources)

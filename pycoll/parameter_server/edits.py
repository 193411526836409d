"""Notices that a script has written to a worker's parameters, which the next pull would undo."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch

from ..optim.checks.samples import sample_of


class EditWatch:
    """Detects the training script's writes to parameters, by comparing sampled elements with those of the last pull.

    Methods identify a parameter by its index in `parameters`.
    """

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = parameters
        self._samples = [sample_of(parameter) for parameter in parameters]
        self._stamps = [_stamp(parameter) for parameter in parameters]

    def note(self, indices: Iterable[int] | None = None) -> None:
        """Records the current values of these parameters, or of all, as the ones pulled from the servers."""
        for i in range(len(self._parameters)) if indices is None else indices:
            self._samples[i], self._stamps[i] = sample_of(self._parameters[i]), _stamp(self._parameters[i])

    def changed(self) -> list[int]:
        """Returns the parameters whose values have certainly changed. A cast does not count."""
        return [i for i in range(len(self._parameters)) if self.differs(i)]

    def written(self) -> dict[int, torch.dtype]:
        """Returns the parameters whose values may have changed, each with its dtype at the last pull."""
        found = (i for i, p in enumerate(self._parameters) if _stamp(p) != self._stamps[i] or self.differs(i))
        return {i: self._samples[i].dtype for i in found}

    @contextmanager
    def preserving(self) -> Iterator[None]:
        """Keeps a pull inside the block from overwriting the parameters that the training script has changed.

        Their values are restored after the block, and they still count as changed afterwards.
        """
        kept = [(i, self._parameters[i].detach().clone(), self._samples[i]) for i in self.changed()]
        yield
        for i, values, sample in kept:
            self._parameters[i].detach().copy_(values)
            self._samples[i] = sample

    def differs(self, index: int) -> bool:
        """Whether sampled elements of parameter `index` have changed since the last pull. A cast does not count."""
        now, before = sample_of(self._parameters[index]), self._samples[index]
        return not now.equal(before) and not now.nan_to_num().equal(before.to(now.dtype).nan_to_num())


def _stamp(parameter: torch.Tensor) -> tuple[int, int]:
    return parameter._version, parameter.data_ptr()

"""The frozen weights that are part of a model's flat array, although they are not sent in a round."""

import numpy as np
import torch

from .layout import Layout, real


class FrozenWeights:
    """A model's frozen weights: the federation's own copy, or without `is_copied` the model's current values.

    A flat array is called long if it has both the frozen and the trained weights, in the model's order, and short if it
    has only the trained weights.
    """

    def __init__(self, layout: Layout, *, is_copied: bool) -> None:
        self._layout = layout
        self._spans, self._in_long = layout.spans(layout.frozen), layout.spans(layout.with_frozen)
        self._copy = self._in_model() if is_copied else None

    def read(self) -> np.ndarray:
        """Returns the frozen weights as one flat array, which the caller must not change."""
        return self._in_model() if self._copy is None else self._copy

    def write(self, values: np.ndarray) -> None:
        """Replaces the frozen weights, also in the model, with an array like that of read(), which it keeps."""
        self._to_model(values, self._layout.frozen)
        self._layout.forget_digests()
        if self._copy is not None:
            self._copy = values

    def changed(self) -> list[str]:
        """Returns the names of the tensors whose bits in the model differ from the copy."""
        if self._copy is None:
            return []
        copy, bits = torch.from_numpy(self._copy), torch.int32 if self._copy.itemsize == 4 else torch.int64
        return [
            name
            for name, tensor in self._layout.tensors(self._layout.frozen).items()
            if not torch.equal(real(tensor).to(copy).reshape(-1).view(bits), copy[self._spans[name]].view(bits))
        ]

    def restore(self, names: list[str]) -> None:
        """Gives these tensors of the model the values of the copy."""
        if names:
            self._to_model(self.read(), names)

    def copy_again(self) -> None:
        self._copy = self._in_model()
        self._layout.forget_digests()

    def differ_from(self, long: np.ndarray) -> bool:
        own = self.read()
        pairs = ((own[span], long[self._in_long[name]]) for name, span in self._spans.items())
        return not all(np.array_equal(*pair, equal_nan=True) for pair in pairs)

    def added_to(self, array: np.ndarray) -> np.ndarray:
        """Returns the array with the frozen weights inserted, or unchanged if it has them already."""
        if array.size == max(self._layout.lengths):
            return array
        long = self._layout.widened(array)
        for name, tensor in self._layout.tensors(self._layout.frozen).items():
            if self._copy is None:
                torch.from_numpy(long[self._in_long[name]]).view(tensor.shape).copy_(real(tensor))
            else:
                long[self._in_long[name]] = self._copy[self._spans[name]]
        return long

    def _in_model(self) -> np.ndarray:
        tensors = self._layout.tensors(self._layout.frozen)
        return self._layout.flat({name: real(tensor) for name, tensor in tensors.items()}, self._layout.frozen)

    def _to_model(self, values: np.ndarray, names: list[str]) -> None:
        for name, tensor in self._layout.tensors(names).items():
            real(tensor).copy_(torch.from_numpy(values[self._spans[name]]).view(tensor.shape))

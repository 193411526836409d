"""The frozen weights that are part of a model's flat array, although they are not sent in a round."""

import numpy as np
import torch

from .layout import Layout, real


class FrozenWeights:
    """A model's frozen weights. With `is_copied`, it holds a copy of them; otherwise it reads them from the model.

    A flat array is called long if it has both the frozen and the trained weights, in the model's order, and short if it
    has only the trained weights.
    """

    def __init__(self, layout: Layout, *, is_copied: bool) -> None:
        self._layout = layout
        self._spans, self._spans_in_long_array = layout.spans(layout.frozen), layout.spans(layout.with_frozen)
        self._copy = self._read_from_model() if is_copied else None

    def read(self) -> np.ndarray:
        """Returns the frozen weights as one flat array, which the caller must not change."""
        return self._read_from_model() if self._copy is None else self._copy

    def write(self, values: np.ndarray) -> None:
        """Replaces the frozen weights, also in the model. `values` has the form of read(), and is not copied."""
        self._write_to_model(values, self._layout.frozen)
        self._layout.forget_digests()
        if self._copy is not None:
            self._copy = values

    def changed(self) -> list[str]:
        """Returns the names of the model's frozen tensors that differ bitwise from the saved copy, if there is one."""
        if self._copy is None:
            return []
        copy, bits = torch.from_numpy(self._copy), torch.int32 if self._copy.itemsize == 4 else torch.int64
        return [
            name
            for name, tensor in self._layout.tensors(self._layout.frozen).items()
            if not torch.equal(real(tensor).to(copy).reshape(-1).view(bits), copy[self._spans[name]].view(bits))
        ]

    def restore(self, names: list[str]) -> None:
        """Resets the named frozen tensors of the model to the saved copy."""
        if names:
            self._write_to_model(self.read(), names)

    def copy_again(self) -> None:
        self._copy = self._read_from_model()
        self._layout.forget_digests()

    def differ_from(self, long: np.ndarray) -> bool:
        own = self.read()
        pairs = ((own[span], long[self._spans_in_long_array[name]]) for name, span in self._spans.items())
        return not all(np.array_equal(*pair, equal_nan=True) for pair in pairs)

    def added_to(self, array: np.ndarray) -> np.ndarray:
        """Returns the array with the frozen weights inserted, or unchanged if it has them already."""
        if array.size == max(self._layout.lengths):
            return array
        long = self._layout.widened(array)
        for name, tensor in self._layout.tensors(self._layout.frozen).items():
            if self._copy is None:
                torch.from_numpy(long[self._spans_in_long_array[name]]).view(tensor.shape).copy_(real(tensor))
            else:
                long[self._spans_in_long_array[name]] = self._copy[self._spans[name]]
        return long

    def _read_from_model(self) -> np.ndarray:
        tensors = self._layout.tensors(self._layout.frozen)
        return self._layout.flat({name: real(tensor) for name, tensor in tensors.items()}, self._layout.frozen)

    def _write_to_model(self, values: np.ndarray, names: list[str]) -> None:
        for name, tensor in self._layout.tensors(names).items():
            real(tensor).copy_(torch.from_numpy(values[self._spans[name]]).view(tensor.shape))

"""Serializes Python objects into one byte array: a pickle, followed by the raw memory of their arrays and tensors."""

import io
import pickle
import sys
from typing import Any

import numpy as np

from .unpickling import unpickle

_ALIGNMENT = 64  # Array offsets and message lengths are multiples of this many bytes.


def dumps(content: Any) -> np.ndarray:
    """Serializes the object into a new uint8 array. Raises pickle's exception if the object cannot be pickled.

    The array holds a header, the pickle, and the data of the object's arrays. The header's int64 values are the number
    of arrays, the pickle's length in bytes, whether the pickle has tensors, and each array's length in bytes.
    """
    pickled, has_tensors, arrays = _pickle_out_of_band(content)
    table = np.array([len(arrays), len(pickled), has_tensors, *(array.nbytes for array in arrays)], np.int64)
    begins, end = _layout(table)
    message = np.empty(end, np.uint8)
    parts = [table.view(np.uint8), np.frombuffer(pickled, np.uint8), *arrays]
    for begin, part in zip([0, table.nbytes, *begins], parts, strict=True):
        message[begin : begin + part.nbytes] = part
    return message


def loads(message: np.ndarray) -> Any:
    """Returns the object in a message from dumps().

    The object's arrays are views of `message`, and its CUDA tensors are on the current device.

    Unpickling errors propagate. Messages must come from the job's own ranks, since a pickle can run any code.
    """
    count = int(message[:8].view(np.int64)[0])
    table = message[: 8 * (3 + count)].view(np.int64)
    begins, _ = _layout(table)
    arrays = [message[begin : begin + nbytes] for begin, nbytes in zip(begins, table[3:].tolist(), strict=True)]
    pickled = message[table.nbytes : table.nbytes + int(table[1])].data
    # pickle.loads is faster, because it neither copies the pickle nor calls back into Python.
    return unpickle(pickled, arrays) if table[2] else pickle.loads(pickled, buffers=arrays)


def _layout(table: np.ndarray) -> tuple[list[int], int]:
    """Returns the offset of each array in a message, and the message's length."""
    end, begins = _aligned(table.nbytes + int(table[1])), []
    for nbytes in table[3:].tolist():
        begins.append(end)
        end = _aligned(end + nbytes)
    return begins, end


def _aligned(offset: int) -> int:
    return -(-offset // _ALIGNMENT) * _ALIGNMENT


def _pickle_out_of_band(content: Any) -> tuple[bytes, bool, list[np.ndarray]]:
    """Returns the object's pickle, whether torch has pickled tensors into it, and the memory of the object's arrays."""
    buffers: list[pickle.PickleBuffer] = []
    if "torch" in sys.modules:
        stream = io.BytesIO()
        pickler = _Pickler(stream, protocol=5, buffer_callback=buffers.append)
        pickler.dump(content)
        pickled, has_tensors = stream.getvalue(), pickler.has_tensors
    else:
        pickled, has_tensors = pickle.dumps(content, protocol=5, buffer_callback=buffers.append), False
    return pickled, has_tensors, [np.frombuffer(buffer.raw(), np.uint8) for buffer in buffers]


class _Pickler(pickle.Pickler):
    """A pickler that also keeps the memory of dense CPU tensors out of band."""

    has_tensors = False

    def reducer_override(self, obj: Any) -> Any:
        torch = sys.modules["torch"]
        if type(obj) is not torch.Tensor or obj.device.type != "cpu" or obj.layout != torch.strided:
            if type(obj) in (torch.TypedStorage, torch.UntypedStorage, torch.device):  # These record a tensor's device.
                self.has_tensors = True
            return NotImplemented
        if obj.requires_grad or obj.is_conj() or obj.is_neg() or obj.is_quantized or not obj.numel():
            return NotImplemented
        memory = obj.contiguous().reshape(-1).view(torch.uint8).numpy()
        return _tensor, (memory, str(obj.dtype).removeprefix("torch."), tuple(obj.shape))


def _tensor(memory: np.ndarray, dtype: str, shape: tuple[int, ...]) -> Any:
    import torch

    return torch.from_numpy(memory).view(getattr(torch, dtype)).reshape(shape)


__all__ = ["dumps", "loads"]

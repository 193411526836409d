"""Inspects and allocates arrays on CUDA devices, whether they are torch's, CuPy's or another library's."""

import functools
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ..errors import InvalidArgument

BUILD_KERNELS = "PYCOLL_CUDA=pypi pip install ."  # It needs no CUDA toolkit.


def is_on_device(x: Any) -> bool:
    """Whether x is a torch CUDA tensor, a CuPy array, or anything else with a __cuda_array_interface__."""
    torch = torch_of(x)  # A tensor's __cuda_array_interface__ raises if it requires grad.
    return bool(x.is_cuda) if torch else hasattr(x, "__cuda_array_interface__")


@functools.cache
def has_kernels() -> bool:
    """Returns whether pycoll was built with CUDA. If not, collectives do not accept arrays on GPUs."""
    try:
        from .. import _cuda  # noqa: F401
    except ImportError:
        return False
    return True


def torch_of(x: Any) -> Any:
    """Returns the torch module if x is a torch tensor, else None. It never imports torch."""
    torch = sys.modules.get("torch")
    return torch if torch is not None and isinstance(x, torch.Tensor) else None


def raise_version(x: Any) -> None:
    """Increments a tensor's version counter, to tell autograd of a write that bypassed torch.

    Does nothing for other arrays, or for inference tensors, which have no counter.
    """
    torch = torch_of(x)
    if torch and not x.is_inference():
        torch.autograd.graph.increment_version(x)


@contextmanager
def versioned(x: Any, memory: Any = None) -> Iterator[None]:
    """Increments x's version counter if x is a parameter or requires grad, and the `with` block changes its values.

    Autograd then refuses a graph that saved the old values. Other tensors keep their version, because scripts send
    running statistics between the forward and the backward pass.

    memory: the tensor to watch for changes, by default x.
    """
    torch, data = torch_of(x), x if memory is None else memory
    is_watched = torch and (x.requires_grad or isinstance(x, torch.nn.Parameter)) and not lacks_storage(data)
    before = data.detach().clone() if is_watched else None
    yield
    if is_watched and not torch.equal(before, data):
        raise_version(x)


def is_sharded(x: Any) -> bool:
    """Returns whether x is a DTensor or a ShardedTensor, without importing their modules."""
    return any(base.__name__ in ("DTensor", "ShardedTensor") for base in type(x).__mro__)


def lacks_storage(x: Any) -> str:
    """Returns part of an error message if x is a torch tensor without plain storage of its own, else "".

    Examples are sharded, sparse and meta tensors, and tensors whose storage was freed.
    """
    torch = torch_of(x)
    if torch is None:
        return ""
    if is_sharded(x):
        return (
            f"a {type(x).__name__}, wanted a plain tensor: sharded parameters, as fully_shard makes them, are not "
            "supported; use the pycoll backend of torch.distributed with a torch optimizer, or a local shard"
        )
    if x.layout is not torch.strided:
        return f"a {'sparse ' if 'sparse' in str(x.layout) else ''}tensor, wanted a dense one, not {x.layout}"
    if x.is_meta:
        return "a tensor on meta, wanted one in CPU memory or on a CUDA device"
    if not (x.is_cpu or x.is_cuda):
        return ""  # The code that cannot access this device reports it.
    wanted = "wanted a tensor with plain storage of its own"
    try:
        storage = x.untyped_storage()
        if x.is_nested or not x.numel():
            return ""
        last = x.storage_offset() + sum((n - 1) * stride for n, stride in zip(x.shape, x.stride(), strict=True))
        if storage.nbytes() < (last + 1) * x.element_size():
            return f"a tensor whose storage was freed, as that of sharded parameters is, {wanted}"
        if storage.device.type != "meta" and storage.data_ptr():
            return ""
    except RuntimeError, ValueError:  # It has no storage to ask.
        pass
    return f"a {type(x).__name__} without memory, {wanted}"


def check_storage(operation: str, x: Any) -> None:
    """Raises InvalidArgument for a tensor that lacks_storage(), since reading its memory would crash the process."""
    if why := lacks_storage(x):
        raise InvalidArgument(f"{operation}: got {why}")


def record_stream(storages: list[Any]) -> bool:
    """Tells torch's CUDA allocator that the current stream uses these storages. Returns False if that fails."""
    torch = sys.modules["torch"]
    try:
        for storage in storages:
            x = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
            x.record_stream(torch.cuda.current_stream(storage.device))
    except RuntimeError:  # Some allocators know only memory of their own.
        return False
    return True


def cupy_of(x: Any) -> Any:
    cupy = sys.modules.get("cupy")
    return cupy if cupy is not None and isinstance(x, cupy.ndarray) else None


def new_like(operation: str, name: str, like: Any, count: int, dtype: str) -> Any:
    """Allocates a flat torch or CuPy array of `count` elements, with the same library and device as `like`.

    For any other library it raises InvalidArgument, which asks the user to pass the array as the argument `name`.
    """
    if torch := torch_of(like):
        return torch.empty(count, dtype=getattr(torch, dtype), device=like.device)
    if cupy := cupy_of(like):
        with like.device:
            return cupy.empty(count, dtype)
    raise InvalidArgument(
        f"{operation}: got a {type(like).__name__}, whose library pycoll does not know: give {name}, {dtype}[{count}], "
        "or a view of it by torch.as_tensor or cupy.asarray"
    )

"""Warnings about a codec that does not suit the model."""

import warnings
from collections.abc import Iterable
from typing import Any

from ...base.logger import level_of_program
from ...codec import Codec
from .compression import Compression


def warn_if_idle(operation: str, compression: Compression, parameters: Iterable[Any]) -> None:
    """Warns if the codec compresses none of these parameters."""
    codec = compression.codec
    taken = [parameter for parameter in parameters if compression.takes(parameter)]
    if codec.is_lossless or any(codec.compresses(p.shape) for p in taken):
        return
    if taken:
        cause = "no matrix is larger than its factors"
    else:
        shape = " with two or more dimensions" if compression.dense_vectors else ""
        cause = (
            f"none is float32, float16 or bfloat16{shape} and has at least dense_below={compression.dense_below} bytes"
        )
    warnings.warn(f"{operation}: {codec!r} compresses no parameter, since {cause}", UserWarning, stacklevel=3)


def warn_if_sparse(operation: str, rank: int, codec: Codec | Compression | None, parameters: Iterable[Any]) -> None:
    """Warns on rank 0 if a sparse or sign-only codec would compress the gradient of any of these parameters.

    Error feedback hands the optimizer an element's gradients late and in one sum. Adam divides by their magnitude, so
    that the sum moves the parameter little further than one gradient would. SGD with momentum can diverge.
    """
    compression = codec if isinstance(codec, Compression) or codec is None else Compression(codec)
    if (
        rank == 0
        and compression is not None
        and _defers_gradients(compression.codec)
        and any(map(compression.takes, parameters))
    ):
        warnings.warn(
            f"{operation}: {compression.codec!r} of raw gradients can end at a clearly higher loss, or diverge; "
            'use the codec "int8" or "int4" instead, or DistributedOptimizer(error_reset=True), which sends the '
            "largest updates",
            UserWarning,
            level_of_program(),
        )


def _defers_gradients(codec: Codec) -> bool:
    """True if the codec sends only signs or only some elements, and so leaves the rest to later steps.

    A sparse codec with a ratio of 1 sends all elements.
    """
    return codec.is_sign_only or getattr(codec, "ratio", 0 if codec.is_sparse else 1) != 1

"""Compares what a rank saw on the host and on a device. Three functions list the intended differences."""

import re
from collections.abc import Iterator
from typing import Any

import numpy as np

import pycoll

from .draw import Call, Program, dtype_of
from .perform import Record

WORDING = r" on a CUDA device| \(make it with .*?\)(?= \(on|$)"
COUNTS = ("report of sent", "report of kept")


def intended(call: Call, what: str, host: Any, device: Any, *, sent_dense: bool) -> bool:
    codec = call.arguments.get("codec")
    # A mismatch names where each rank's arrays are, and advice names the functions of their library.
    if what == "error":
        return re.sub(WORDING, "", host) == re.sub(WORDING, "", device)
    # Times vary, and devices send other messages than hosts, or none.
    if what.endswith("_seconds") or what == "report of wire_bytes":
        return True
    # The host sends a chunk dense where that is shorter, and then counts all its elements.
    if (
        what in COUNTS
        and isinstance(codec, (pycoll.TopK, pycoll.RandomK))
        and (sent_dense or call.method != "allreduce")
    ):
        return True
    # The host does not wait to learn how many entries a device has selected (docs/reference/codecs.md).
    if what in COUNTS and isinstance(codec, (pycoll.TopK, pycoll.TileTopK)):
        return bool(device >= host)
    if what == "report of dense_payloads":
        return bool(device == 0)
    return False


def is_rounded_otherwise(call: Call, host: np.ndarray, device: np.ndarray) -> bool:
    """PowerSGD's products are NumPy's on the host and torch's on a device. The arrays have bytes."""
    if not isinstance(call.arguments.get("codec"), pycoll.PowerSGD) or host.size != device.size or host.size % 4:
        return False
    unequal = host.view(np.uint32) != device.view(np.uint32)
    wanted, got = (x.view(np.float32)[unequal].astype(np.float64) for x in (host, device))
    return bool(np.abs(wanted - got).max() <= 1e-4 * max(1, np.abs(wanted).max()))


def is_refused_on_purpose(call: Call, library: str, error: str) -> bool:
    """Whether a call that a device refuses is not to be compared at all."""
    # PowerSGD multiplies matrices by NumPy or torch (docs/reference/gpu.md).
    return isinstance(call.arguments.get("codec"), pycoll.PowerSGD) and library == "cupy" and "PowerSGD" in error


def calls_sent_dense(host: Record) -> set[tuple[int, int]]:
    """The steps and numbers of the calls in which this rank sent a sparse codec's chunk dense."""
    return {
        (step, number) for (step, number, what), seen in host.items() if what == "report of dense_payloads" and seen
    }


def differences(program: Program, host: Record, device: Record, sent_dense: set[tuple[int, int]]) -> Iterator[str]:
    """sent_dense: the union of calls_sent_dense() over all ranks."""
    for key in sorted(host.keys() | device.keys(), key=lambda key: (*key[:2], key[2] != "error")):
        step, number, what = key
        call, wanted, got = program.calls[number], host.get(key), device.get(key)
        if is_refused_on_purpose(call, program.library, device.get((step, number, "error"), "")):
            continue
        where = f"step {step}, call {number}, {what}"
        dense = (step, number) in sent_dense
        if isinstance(wanted, np.ndarray) and isinstance(got, np.ndarray):
            if not np.array_equal(wanted, got):
                is_float32 = what == "bytes of the residual" and call.feedback != "bf16"
                dtype = "float32" if is_float32 else "bfloat16" if what == "bytes of the residual" else call.dtype
                if not is_rounded_otherwise(call, wanted, got):
                    yield f"{where}: {_first_difference(wanted, got, dtype_of(dtype))}"
        elif (
            wanted is None or got is None or not (wanted == got or intended(call, what, wanted, got, sent_dense=dense))
        ):
            yield f"{where}: the host has {wanted!r:.300}, the device {got!r:.300}"


def _first_difference(wanted: np.ndarray, got: np.ndarray, dtype: np.dtype[Any]) -> str:
    if wanted.size != got.size:
        return f"the host has {wanted.size} bytes, the device {got.size}"
    unequal = np.flatnonzero((wanted != got).reshape(-1, dtype.itemsize).any(axis=1))
    host, device = (x.view(dtype)[unequal[0] :][:1] for x in (wanted, got))
    return (
        f"{unequal.size} of {wanted.size // dtype.itemsize} elements differ; at {unequal[0]} the host has "
        f"{host[0]} ({host.tobytes()[::-1].hex()}), the device {device[0]} ({device.tobytes()[::-1].hex()})"
    )

"""Runs one rank's source and records its outcome: a dictionary from labels to plain values.

The first number in a label is that of its step. x0_1 is the memory of a tensor, with what lies around it; r0 is what
the step returned, v0 the value of its future, w0.* an answer of its Work, and c0.* the calls that a mode saw.
"""

import ctypes
import threading
import time
import warnings
from concurrent.futures import Future
from datetime import timedelta
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
import torch.distributed.nn.functional as nn
import torch.distributed.tensor as dtensor

from . import modes
from .tensors import Spec, Values

LONG = timedelta(minutes=10)  # The campaign notices a hang long before this timeout.


class Raised(NamedTuple):
    message: str

    @classmethod
    def of(cls, error: Exception) -> Raised:
        text = str(error).split("running the callback:")[-1]  # Each chained future puts this before the cause.
        text = text.split("At:")[0].replace("RuntimeError:", "")
        return cls(f"{type(error).__name__}: {' '.join(text.split())[:240]}")


class Alias(NamedTuple):
    """A returned tensor that lies in the memory of an operand."""

    name: str
    offset: int
    dtype: str
    shape: tuple[int, ...]

    def __repr__(self) -> str:
        return f"{self.dtype}{list(self.shape)} at {self.name}+{self.offset}"


def options(name: str, **fields):
    result = getattr(torch._C._distributed_c10d, f"{name}Options")()
    for field, value in fields.items():
        setattr(result, field, value)
    return result


def unbox(returned) -> dist.Work:
    return dist.Work.unbox(returned[-1] if isinstance(returned, tuple) else returned)


def poll(done) -> None:
    while not done():
        time.sleep(0.0003)


def spawn(function):
    """Calls the function in a new thread, and returns a function that waits for the result."""
    future = Future()

    def call() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=call, daemon=True).start()
    return future.result


_NAMES = {"torch": torch, "dist": dist, "funcol": funcol, "nn": nn, "np": np, "c10d": torch.ops.c10d, "LONG": LONG}
_NAMES |= {"dtensor": dtensor, "ReduceOp": dist.ReduceOp}
_NAMES |= {"dispatch_mode": modes.DispatchLog, "function_mode": modes.FunctionLog}
_NAMES |= {f.__name__: f for f in (options, unbox, poll, spawn, modes.comm_debug_mode, modes.profiler, modes.trace)}


class Run:
    def __init__(self, groups: dict) -> None:
        self.outcome: dict = {}
        self.tensors: dict = {}
        self.names = _NAMES | groups | {f.__name__: f for f in (self.tensor, self.check, self.note, self.log)}
        self.names["__name__"] = "program"

    def execute(self, source: str) -> dict | Raised:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            try:
                exec(source, self.names)
            except Exception as error:
                return Raised.of(error)
        self.outcome["warnings"] = sorted({f"{w.category.__name__}: {str(w.message)[:100]}" for w in caught})
        self.outcome["late writes"] = [
            name for name in self.tensors if np.frombuffer(self._memory(name).data, "u1").any()
        ]
        self.names.clear()  # This breaks a cycle, which would keep Works and tensors until some later program.
        return self.outcome

    def tensor(self, name: str, *fields) -> torch.Tensor:
        spec = Spec(*fields)
        tensor, storage = spec.build()
        self.tensors[name] = spec, tensor, storage, _version(tensor)
        return tensor

    def check(self, step: int) -> None:
        """Records a step at the moment at which its results are due."""
        for name, (_, tensor, storage, version) in self.tensors.items():
            if name.startswith(f"x{step}_"):
                self.outcome[name] = self._memory(name)
                self.outcome[f"{name}.form"] = tuple(tensor.shape), tensor.stride()
                self.outcome[f"{name}.version"] = _version(tensor) != version
                # The caller may reuse the memory now, so a peer that still reads it gets a wrong result.
                ctypes.memset(storage.data_ptr(), 0, storage.nbytes())
        for name in f"r{step}", f"v{step}":
            if name in self.names:
                self.outcome[name] = self._describe(self.names[name])

    def note(self, label: str, question) -> None:
        try:
            self.outcome[label] = self._describe(question())
        except Exception as error:
            self.outcome[label] = Raised.of(error)

    def log(self, label: str) -> list:
        return self.outcome.setdefault(label, [])

    def _memory(self, name: str) -> Values:
        """It passes by torch's operators, which could make a backend or a subclass deliver a result that is late."""
        spec, _, storage, _ = self.tensors[name]
        data = ctypes.string_at(storage.data_ptr(), storage.nbytes())
        return Values(spec.dtype, (len(data) // getattr(torch, spec.dtype).itemsize,), data)

    def _describe(self, value):
        if isinstance(value, (list, tuple)):
            return [self._describe(item) for item in value]
        if not isinstance(value, torch.Tensor):
            return value if isinstance(value, (int, float, str, bytes, dict, type(None))) else type(value).__name__
        while hasattr(value, "elem"):
            value = value.elem
        if not value.is_sparse:
            storage = value.untyped_storage()
            if storage.device.type == "meta":
                return f"{type(value).__name__} {value.dtype}{list(value.shape)}"
            for name, (_, _, known, _) in self.tensors.items():
                if storage is known:
                    return Alias(name, value.storage_offset(), str(value.dtype), tuple(value.shape))
        return Values.of(value)


def _version(tensor: torch.Tensor) -> int:
    """Autograd refuses a saved tensor whose version has changed."""
    return 0 if tensor.is_inference() else tensor._version

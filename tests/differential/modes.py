"""Modes and tracers that log the distributed calls that they see. Which copies a backend makes is its own affair."""

import contextlib
import warnings

import torch
import torch.distributed.tensor.experimental  # Otherwise the compiler imports it in each rank.
from torch._subclasses import FakeTensorMode
from torch.distributed.tensor.debug import CommDebugMode
from torch.fx.experimental.proxy_tensor import make_fx
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode


class DispatchLog(TorchDispatchMode):
    def __init__(self, log: list) -> None:
        super().__init__()
        self.log = log

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if "c10d" in func.namespace:
            self.log.append(str(func))
        return func(*args, **kwargs or {})


class FunctionLog(TorchFunctionMode):
    def __init__(self, log: list) -> None:
        super().__init__()
        self.log = log

    def __torch_function__(self, func, types, args=(), kwargs=None):
        if getattr(func, "__module__", None) == "torch.distributed.distributed_c10d":
            self.log.append(func.__name__)
        return func(*args, **kwargs or {})


@contextlib.contextmanager
def comm_debug_mode(log: list):
    with CommDebugMode() as mode:
        yield
    log += sorted(f"{count} {operator}" for operator, count in mode.get_comm_counts().items())


@contextlib.contextmanager
def profiler(log: list):
    with torch.autograd.profiler.profile(record_shapes=True) as profile:
        yield
    log += sorted({event.name for event in profile.function_events if event.name.startswith(("c10d::", "pycoll:"))})


def warm_up() -> None:
    """The first use of each tracer takes up to seconds, which ranks are spared if they are forked after it."""
    for tracer in "aot_eager", "make_fx", "fake":
        trace(tracer, [], lambda x: torch.add(x, 1), [torch.ones(1)])


def trace(tracer: str, log: list, function, tensors: list):
    """Calls the function once, under the tracer or the compiler backend of that name."""
    if tracer == "meta":
        return function(*tensors)
    if tracer == "fake":
        with FakeTensorMode() as mode:
            return function(*map(mode.from_tensor, tensors))
    if tracer == "make_fx":
        results = []
        graph = make_fx(lambda inputs: results.append(function(*inputs)))(tensors).graph
        log += [str(node.target) for node in graph.nodes if "c10d" in str(node.target)]
        return results[0]
    torch.compiler.reset()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # The compiler gives each of its warnings only once in a process.
        return torch.compile(function, backend=tracer)(*tensors)

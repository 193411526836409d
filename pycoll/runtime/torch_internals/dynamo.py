"""Keeps torch.compile from compiling the backend's Python code as if it were the program's own.

torch.compiler.disable does the same, but takes seconds to import, and its wrapper costs as much as a small collective.
"""

import functools
from collections.abc import Callable
from types import FunctionType
from typing import Any

import torch

from . import warn_unsupported


@functools.cache
def frame_skipper(callees: str = "SKIP") -> Callable[[Any], object] | None:
    """Returns a function that makes Dynamo skip a code object, or None if this torch release has no way to do so.

    callees: Dynamo's action for the functions that the skipped code calls, "SKIP" or "DEFAULT".
    """
    try:
        frames = torch._C._dynamo.eval_frame
        skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, getattr(frames._FrameAction, callees))
        set_strategy = frames.set_code_exec_strategy
    except AttributeError, TypeError:
        return None
    return lambda code: set_strategy(code, skip)


def not_compiled[Function: Callable[..., Any]](function: Function) -> Function:
    """Marks a function so that neither it nor its callees start a compilation. Dynamo may still inline it into its
    caller."""
    if skip := frame_skipper():
        skip(function.__code__)
    else:
        warn_unsupported("hide the backend from Dynamo", "torch.compile may fail on code that calls a process group")
    return function


def not_traced[Function: Callable[..., Any]](function: Function) -> Function:
    """Marks a function like not_compiled, and also makes a call of it a graph break, as a call of a C++ method is."""
    vars(function)["_torchdynamo_disable"] = True
    return not_compiled(function)


def compiles_callees[Function: Callable[..., Any]](function: Function) -> Function:
    """Marks a function like not_traced, but torch.compile still compiles its callees, unless they are marked too."""
    vars(function)["_torchdynamo_disable"] = True
    if skip := frame_skipper("DEFAULT"):
        skip(function.__code__)
    return function


def on_methods[Class: type](mark: Callable[[Any], object]) -> Callable[[Class], Class]:
    """Returns a class decorator that applies `mark`, such as not_compiled, to the class's own methods and
    properties."""

    def decorate(kind: Class) -> Class:
        for member in vars(kind).values():
            function = member.fget if isinstance(member, property) else member
            if isinstance(function, FunctionType):
                mark(function)
        return kind

    return decorate

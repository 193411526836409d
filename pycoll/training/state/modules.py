"""Finds the modules that hold given parameters, and with them a model's buffers and frozen layers."""

from collections.abc import Iterable
from typing import Any

import torch

from ...runtime.torch_internals.heap import instances_of


def holders_of(parameters: Iterable[torch.Tensor]) -> list[torch.nn.Module]:
    """Returns the modules that hold one of the parameters, or whose submodules do. Their order may differ by rank.

    It searches the heap, which takes some tens of milliseconds.
    """
    wanted = {id(parameter): parameter for parameter in parameters}
    modules = instances_of(torch.nn.Module, wanted.values())
    parents: dict[int, list[torch.nn.Module]] = {}
    for module in modules:
        for _, part in (*members_of(module, "_parameters"), *members_of(module, "_modules")):
            parents.setdefault(id(part), []).append(module)
    found: dict[int, torch.nn.Module] = {}
    new = list(wanted)
    while new:
        for module in parents.pop(new.pop(), ()):
            found[id(module)] = module
            new.append(id(module))
    return list(found.values())


def outermost(modules: list[torch.nn.Module]) -> list[torch.nn.Module]:
    """Returns the modules that are not a child of another in the list. For holders_of(), these are the whole models."""
    inner = {id(child) for module in modules for _, child in members_of(module, "_modules")}
    return [module for module in modules if id(module) not in inner]


def members_of(module: torch.nn.Module, kind: str) -> list[tuple[str, Any]]:
    """Returns the items of a module's "_parameters", "_buffers" or "_modules"; none before its constructor has run."""
    members = vars(module).get(kind)
    return [] if members is None else list(members.items())

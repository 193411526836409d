"""The public surface of pycoll as JSON, and what of an earlier one is gone or changed. Additions are free."""

from __future__ import annotations

import argparse
import ast
import dataclasses
import functools
import importlib
import inspect
import json
import os
import re
import sys
import textwrap
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch

import pycoll
import pycoll.cli
from pycoll.deprecated import RENAMED

MODULES = "codec data federated federated.partition gossip loopback mapreduce parameter_server torch torchft trace"
MODULES += " transformers"
FOREIGN = ("abc", "builtins", "concurrent", "pybind11_builtins", "torch", "typing")  # Their members are not ours.
MADE_BY_PYCOLL = ("Communicator", "ContinuingCommunicator", "Pending", "ProcessGroup", "Result", "Work")
MAKEFILE = Path(__file__).parents[2] / "Makefile"

Parameters = list[list[Any]]  # The name, kind and default (as text, or None) of each.


# ---- Names


def parameters_of(value: Any) -> Parameters | None:
    """Of a function or of a class's constructor; None for anything else."""
    if inspect.isclass(value):
        value = None if value.__name__ in MADE_BY_PYCOLL else value.__init__
    if not inspect.isroutine(value):
        return None
    try:
        signature = inspect.signature(value)
    except ValueError:
        return _compiled_parameters(value)
    found = [p for p in signature.parameters.values() if p.name != "self"]
    return [[p.name, p.kind.name, None if p.default is p.empty else _shown(p.default)] for p in found]


def _compiled_parameters(function: Any) -> Parameters | None:
    """pybind11 puts the signature into the first line of the docstring."""
    line = re.sub(r"[\w.]+(::\w+)+", "object", (function.__doc__ or "").strip().partition("\n")[0])
    try:
        given = ast.parse(f"def {line.partition(' -> ')[0]}: ...").body[0].args
    except SyntaxError:
        return None
    defaults = [None] * (len(given.args) - len(given.defaults)) + given.defaults + given.kw_defaults
    kinds = ["POSITIONAL_OR_KEYWORD"] * len(given.args) + ["KEYWORD_ONLY"] * len(given.kwonlyargs)
    every = zip(given.args + given.kwonlyargs, kinds, defaults, strict=True)
    return [[each.arg, kind, default and ast.unparse(default)] for each, kind, default in every if each.arg != "self"]


def _shown(value: Any) -> str:
    named = inspect.isroutine(value) or inspect.isclass(value)
    return value.__qualname__ if named else re.sub(r" at 0x[0-9a-f]+", "", repr(value))


@functools.cache
def _own_members(cls: type) -> set[str]:
    found = {*vars(cls), *vars(cls).get("__dataclass_fields__", ())}
    with suppress(OSError, TypeError):  # A compiled class has no source.
        for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(cls)))):
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
                found |= {node.attr} if ast.unparse(node.value) == "self" else set()
    return found


def members_of(cls: type) -> set[str]:
    """Methods, fields, and the attributes that methods set."""
    ours = [base for base in cls.__mro__ if base.__module__.partition(".")[0] not in FOREIGN]
    return {name for base in ours for name in _own_members(base) if not name.startswith("_")}


def public() -> Iterator[tuple[str, Any]]:
    """Each public module, and what it exports."""
    for path in ["pycoll", *(f"pycoll.{name}" for name in MODULES.split())]:
        module = importlib.import_module(path)
        own = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == path]
        yield path, module
        for name in getattr(module, "__all__", [name for name in own if not name.startswith("_")]):
            yield f"{path}.{name}", getattr(module, name)


def names() -> dict[str, Parameters | None]:
    found = {}
    for dotted, value in public():
        found[dotted] = parameters_of(value)
        for name in members_of(value) if inspect.isclass(value) else ():
            found[f"{dotted}.{name}"] = parameters_of(getattr(value, name, None))
    return found


def homes() -> list[str]:
    """Where the public classes and functions are defined: what pickles call them."""
    defined = [value for _, value in public() if inspect.isclass(value) or inspect.isfunction(value)]
    return sorted({f"{each.__module__}.{each.__name__}" for each in defined if each.__module__.startswith("pycoll")})


def find(dotted: str) -> Any:
    """What a name means today; None for an attribute of instances. Raises ImportError or AttributeError."""
    path, _, name = dotted.rpartition(".")
    if not path:
        return importlib.import_module(name)
    owner = find(path)
    if path in sys.modules and not inspect.ismodule(owner):  # pycoll.codec.encode is a function, and also its module.
        owner = sys.modules[path]
    if inspect.isclass(owner) and name in members_of(owner):
        return getattr(owner, name, None)
    return getattr(owner, name) if hasattr(owner, name) else importlib.import_module(dotted)


def changed_names(released: dict[str, Parameters | None]) -> Iterator[str]:
    for dotted, before in released.items():
        try:
            value = find(dotted)
        except (ImportError, AttributeError):
            yield f"{dotted} is gone"
            continue
        now = parameters_of(value)
        if before and now is None:
            yield f"{dotted} cannot be called"
        elif before is not None and now is not None:
            wrapped = hasattr(value.__init__ if inspect.isclass(value) else value, "__wrapped__")
            yield from (f"{dotted}: {change}" for change in _changed_call(before, now, wrapped))


def _changed_call(before: Parameters, now: Parameters, wrapped: bool) -> Iterator[str]:
    """A former name or order is in no signature; test_deprecated.py calls each."""
    defaults = {name: default for name, kind, default in now if not kind.startswith("VAR_")}
    before = [[RENAMED[name] if RENAMED.get(name) in defaults else name, *rest] for name, *rest in before]
    was, order = ([name for name, kind, _ in each if kind.startswith("POSITIONAL")] for each in (before, now))
    if wrapped and was[:1] == ["comm"] != order[:1]:
        order = ["comm", *(name for name in defaults if name != "comm")]
    if order[: len(was)] != was:
        yield f"the positional arguments were ({', '.join(was)}), and are ({', '.join(order)})"
    for name, kind, default in before:
        if kind.startswith("VAR_"):
            if kind not in [each[1] for each in now]:
                yield f"*{name} is gone"
        elif name not in defaults:
            yield f"{name}= is gone"
        elif default not in (None, defaults[name]):
            yield f"the default of {name}= was {default}, and is {defaults[name]}"
    known = {name for name, _, _ in before}
    yield from (f"{name}= is new and required" for name in defaults if name not in known and defaults[name] is None)


# ---- Keys of stats


def _keys(value: Any, prefix: str = "") -> Iterator[str]:
    if isinstance(value, list):
        for each in value:
            yield from _keys(each, f"{prefix}[]")
    elif dataclasses.is_dataclass(value):
        yield from _keys({field.name: getattr(value, field.name) for field in dataclasses.fields(value)}, prefix)
    elif isinstance(value, dict) and not prefix.startswith("server."):  # The keys of histograms depend on the run.
        for key, each in value.items():
            name = f"{prefix}.{key if isinstance(key, str) else '<number>'}".lstrip(".")
            yield name
            yield from _keys(each, name)
        if not prefix and 1 in value:  # A TaskPool answers to ranks without listing them.
            yield "<number>"


def _stats_of_a_rank(comm: pycoll.Communicator) -> dict[str, Any]:
    found, local = {"Communicator": comm.stats()}, ("LocalSGD", "DiLoCo", "SparseLoCo")
    for name in ("DistributedOptimizer", "ShardedOptimizer", *local, "PSOptimizer", "GossipOptimizer"):
        cls = getattr(pycoll.gossip if name == "GossipOptimizer" else pycoll, name)
        options = {"codec": pycoll.TopK(0.1)} if name == "DistributedOptimizer" else {}
        model = torch.nn.Linear(80, 80)
        optimizer = cls(torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters(), comm, **options)
        model(torch.ones(1, 80)).sum().backward()
        optimizer.step()
        found[name] = optimizer.stats()
        optimizer.close()
    gossip = pycoll.gossip.Gossip(pycoll.gossip.Ring(), comm)
    found["Gossip"] = gossip.stats()
    gossip.close()
    x = np.ones(1000, np.float32)
    feedback = pycoll.Feedback(x)
    comm.allreduce(x, codec=pycoll.Int8(), feedback=feedback)
    found["Feedback.report"] = feedback.report
    found["mapreduce.Result"] = pycoll.mapreduce.run(["a"], lambda x: [(x, 1)], "sum", comm=comm, memory="64GB").stats
    with pycoll.TaskPool(comm) as pool:
        if pool:
            pool.submit(abs, -1).result()
            found["TaskPool"] = pool.stats()
    return found


@functools.cache
def stats() -> dict[str, list[str]]:
    return {name: sorted(set(_keys(each))) for name, each in pycoll.loopback.run(2, _stats_of_a_rank)[0].items()}


def changed_stats(released: dict[str, list[str]]) -> Iterator[str]:
    for name, keys in released.items():
        yield from (f"the stats of {name} lack {key}" for key in keys if key not in stats().get(name, ()))


# ---- Commands, settings and make's targets


def _options_of(parser: argparse.ArgumentParser, command: str) -> Iterator[tuple[str, Any]]:
    yield command, None
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, each in action.choices.items():
                yield from _options_of(each, f"{command} {name}")
        elif action.help != argparse.SUPPRESS:
            default = None if action.default is None else str(action.default).replace(str(Path.home()), "~")
            choices = action.choices and sorted(map(str, action.choices))
            required = action.required or action.nargs == argparse.REMAINDER  # Only older Pythons say so of these.
            about = {"default": default, "nargs": action.nargs, "required": required, "choices": choices}
            yield from ((f"{command} {name}", about) for name in action.option_strings or [action.dest.upper()])


@functools.cache
def options() -> dict[str, Any]:
    plain = {name: value for name, value in os.environ.items() if not name.startswith(("PYCOLL_", "XDG_"))}
    parsing = mock.patch.object(argparse.ArgumentParser, "parse_args", autospec=True, side_effect=SystemExit)
    with mock.patch.dict(os.environ, plain, clear=True), parsing as parse, suppress(SystemExit):
        pycoll.cli.main([])
    return dict(_options_of(parse.call_args.args[0], "pycoll"))


def changed_options(released: dict[str, Any]) -> Iterator[str]:
    for name, before in released.items():
        if name not in options():
            yield f"{name} is gone"
        elif before:
            now = options()[name]
            for key in ("default", "nargs", "required"):
                if before[key] != now[key] and (key, now[key]) != ("default", None):  # The command decides it later.
                    yield f"{name}: {key} was {before[key]}, and is {now[key]}"
            if now["choices"] and (lost := set(before["choices"] or ["other values"]) - set(now["choices"])):
                yield f"{name} refuses {', '.join(sorted(lost))}"


@functools.cache
def settings() -> list[str]:
    files = [*Path(pycoll.__file__).parent.rglob("*.py"), *Path(pycoll._core.__file__).parent.glob("libpycoll.so")]
    found = {name.decode() for file in files for name in re.findall(rb'(PYCOLL_[A-Z_]+)["\0]', file.read_bytes())}
    return sorted(name for name in found if not re.match("PYCOLL_(RUN|TEST|DOCTOR)_", name))


def make() -> list[str]:
    return sorted(re.findall(r"^([a-z-]+):.*## ", MAKEFILE.read_text(), re.MULTILINE))


# ---- The whole

#: For each part of a surface, what describes it today and what finds the changes since a release.
PARTS = {
    "names": (names, changed_names),
    "homes": (homes, lambda released: changed_names(dict.fromkeys(released))),
    "stats": (stats, changed_stats),
    "options": (options, changed_options),
    "settings": (settings, lambda released: (f"{name} is gone" for name in released if name not in settings())),
    "make": (make, lambda released: (f"make {name} is gone" for name in released if name not in make())),
}


def changes(part: str, released: Any) -> list[str]:
    return list(PARTS[part][1](released))


def today() -> dict[str, Any]:
    return {part: describe() for part, (describe, _) in PARTS.items()}


def as_text(surface: dict[str, Any]) -> str:
    """JSON with an entry on each line, so that two releases can be compared by diff."""

    def part(entries: Any) -> str:
        if isinstance(entries, list):
            return json.dumps(entries, indent=1)
        return "{\n" + ",\n".join(f" {json.dumps(key)}: {json.dumps(entries[key])}" for key in sorted(entries)) + "\n}"

    return "{\n" + ",\n".join(f'"{name}": {part(entries)}' for name, entries in surface.items()) + "\n}\n"

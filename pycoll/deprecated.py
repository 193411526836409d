"""The forms of earlier releases. Each works for ever, and may warn; docs/stability.md lists them."""

from __future__ import annotations

import functools
import importlib
import inspect
import sys
import warnings
from collections.abc import Callable, Mapping
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType
from typing import TYPE_CHECKING, Any, TypeVar, cast

from . import errors

if TYPE_CHECKING:
    from argparse import ArgumentParser

Function = TypeVar("Function", bound=Callable[..., Any])
Class = TypeVar("Class", bound=type)

#: The present name of each argument or field that had another one.
RENAMED = {"everywhere": "intra_node", "every": "sync_every", "outer": "outer_optimizer"}

#: The present path of each module that had a public name in it. Programs import these, and pickles name them.
MOVED = {
    "pycoll.compression": "pycoll.optim.compression",
    "pycoll.federated.secure_round": "pycoll.federated.secure.round",
    "pycoll.feedback": "pycoll.codec.feedback",
    "pycoll.local": "pycoll.optim.local_sgd",
    "pycoll.mapreduce.lines": "pycoll.mapreduce.sources.text",
    "pycoll.mapreduce.source": "pycoll.mapreduce.sources.source",
    "pycoll.mapreduce.tables": "pycoll.mapreduce.sources.tables",
    "pycoll.powersgd": "pycoll.codec.powersgd",
    "pycoll.schedule": "pycoll.codec.schedule",
    "pycoll.server": "pycoll.parameter_server",
    "pycoll.server.gate": "pycoll.parameter_server.staleness",
    "pycoll.server.optimizer": "pycoll.parameter_server.optimizer",
    "pycoll.server.parameter_server": "pycoll.parameter_server.parameter_server",
    "pycoll.server.worker": "pycoll.parameter_server.worker",
    "pycoll.sharded": "pycoll.optim.sharded",
    "pycoll.torch.compression_hook": "pycoll.torch.ddp.compression_hook",
    "pycoll.torch.default_fsdp": "pycoll.torch.fsdp.default_fsdp",
    "pycoll.torch.default_hook": "pycoll.torch.ddp.default_hook",
    "pycoll.torch.group_mean": "pycoll.torch.payloads.group_mean",
    "pycoll.torch.hook": "pycoll.torch.ddp.compression_hook",
    "pycoll.torch.shared_buckets": "pycoll.torch.ddp.symmetric_hook",
    "pycoll.torch.symmetric_hook": "pycoll.torch.ddp.symmetric_hook",
}

#: By command: what a release took as the start of an option, and a later option begins with as well.
ABBREVIATED: dict[str, dict[str, tuple[str, ...]]] = {
    "run": {
        "--dry-run": ("--d",),
        "--env": ("--e",),
        "--hosts": ("--ho", "--hos", "--host"),
        "--launcher": ("--l",),
        "--ranks": ("--r",),
        "--replace-gloo": ("--re", "--rep", "--repl", "--repla", "--replac", "--replace", "--replace-"),
        "--ssh": ("--s",),
        "--timeout": ("--ti", "--tim", "--time"),
        "--verbose": ("--v", "--ve", "--ver"),
    },
    "advise": {"--parameters": ("--p",), "--ranks": ("--r", "--ra", "--ran", "--rank")},
    "bench": {
        "--algo": ("--a",),
        "--codec": ("--c",),
        "--dtype": ("--d",),
        "--iterations": ("--i", "--it", "--ite", "--iter"),
        "--no-check": ("--n",),
        "--plot": ("--pl",),
        "--rounds": ("--ro",),
        "--stepfactor": ("--st", "--ste", "--step"),
        "--warmup": ("--w", "--wa", "--war", "--warm", "--warmu"),
    },
    "doctor": {"--help": ("--h",), "--hosts": ("--ho", "--hos", "--host")},
}


def warn_of(who: str, old: str, new: str) -> None:
    """Warns at the first line outside pycoll, since Python shows a DeprecationWarning only for the user's own code."""
    warnings.warn(f"{who}: {old} is deprecated; use {new}", DeprecationWarning, level_of_program())


def level_of_program() -> int:
    """For a warning of the caller's: the stacklevel of the first line outside pycoll."""
    level = 1
    frame: FrameType | None = sys._getframe(1)
    while frame and frame.f_globals.get("__name__", "").partition(".")[0] == "pycoll":
        level, frame = level + 1, frame.f_back
    return level


# ---- Modules


class _MovedModules:
    """Finds and loads the modules of MOVED. Python asks it last, so other imports do not pay for it."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in MOVED:
            return None
        is_package = any(other.startswith(f"{name}.") for other in MOVED)
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        present = importlib.import_module(MOVED[module.__name__])
        names = {name: value for name, value in vars(present).items() if not name.startswith("__")}
        added = {"Gate": _gate()} if module.__name__ in ("pycoll.server", "pycoll.server.gate") else {}
        if hasattr(present, "__all__"):
            names["__all__"] = [*present.__all__, *added]
        if module.__name__ == "pycoll.server":
            names |= {name: _FormerClass.of(names[name], module.__name__) for name in ("Mode", "Pending")}
        names["__doc__"] = f"The former path of {present.__name__}."
        vars(module).update(names, **added, __getattr__=moved_modules_of(module.__name__))


def serve_moved_modules() -> None:
    """Lets `import` and pickle find the modules of MOVED."""
    sys.meta_path.append(_MovedModules())


def moved_modules_of(package: str) -> Callable[[str], ModuleType]:
    """A `__getattr__` for a package, whose former modules were its attributes without being imported."""

    def attribute(name: str) -> ModuleType:
        if f"{package}.{name}" not in MOVED:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return importlib.import_module(f"{package}.{name}")

    return attribute


class _FormerClass(type):
    """A class under its former path, for tools that list each class once. Its instances are those of its base."""

    @classmethod
    def of(cls, present: type, module: str) -> type:
        return cls(present.__name__, (present,), {"__module__": module, "__doc__": present.__doc__, "_of": present})

    def __call__(cls, *given: Any, **named: Any) -> Any:
        return vars(cls).get("_of", super().__call__)(*given, **named)  # A user's subclass has no `_of` of its own.

    def __instancecheck__(cls, value: Any) -> bool:
        return issubclass(type(value), cls)

    def __subclasscheck__(cls, other: type) -> bool:
        return vars(cls).get("_of", cls) in other.__mro__


@functools.cache
def _gate() -> type:
    """Made when first asked for, since the package of its base class imports torch."""
    base = importlib.import_module("pycoll.parameter_server.staleness").StalenessBound
    about = "The former name of StalenessBound; `open` is that of `admits`."
    return type("Gate", (base,), {"__module__": "pycoll.server.gate", "__doc__": about, "open": base.admits})


# ---- Commands


def keep_abbreviations(parsers: Mapping[str, ArgumentParser]) -> None:
    """argparse refuses an ambiguous start of an option, even among the arguments of the program that is run."""
    for command, parser in parsers.items():
        known = parser._option_string_actions  # add_argument() has no names that help leaves out.
        options = ABBREVIATED.get(command, {})
        known.update({short: known[option] for option, starts in options.items() for short in starts})


# ---- Results


class MismatchError(errors.MismatchError, errors.TransportError):
    """For ranks that start with different settings, for which the first release raised a TransportError."""


class InvalidArgument(errors.InvalidArgument, TypeError):
    """For a codec in a collective that takes none, for which the first two releases raised a TypeError."""


class PoolStats(dict[Any, Any]):
    """The stats of a TaskPool, which also answer as the `{rank: tasks}` that they once were. Ranks are not iterated."""

    def __missing__(self, key: Any) -> Any:
        return super().get("tasks", {})[key]

    def __contains__(self, key: object) -> bool:
        return super().__contains__(key) or key in super().get("tasks", {})

    def __eq__(self, other: object) -> bool:
        return super().__eq__(other) is True or (isinstance(other, dict) and super().get("tasks") == other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def get(self, key: Any, default: Any = None) -> Any:
        return super().get(key, super().get("tasks", {}).get(key, default))

    def copy(self) -> PoolStats:
        return PoolStats(self)


# ---- Arguments and fields


def _name_of(function: Callable[..., Any]) -> str:
    return function.__qualname__.removesuffix(".__init__")


def _former_names(names: Any) -> dict[str, str]:
    return {old: new for old, new in RENAMED.items() if new in names}


def takes_former_names(function: Function) -> Function:
    """For a function or constructor with arguments that are in RENAMED."""
    former = _former_names(inspect.signature(function).parameters)

    @functools.wraps(function)
    def call(*given: Any, **named: Any) -> Any:
        for old, new in former.items():
            if old in named:
                if new in named:
                    raise errors.InvalidArgument(f"{_name_of(function)}: got both {new}= and its former name {old}=")
                warn_of(_name_of(function), f"{old}=", f"{new}=")
                named[new] = named.pop(old)
        return function(*given, **named)

    return cast(Function, call)


def has_former_fields(cls: Class) -> Class:
    """For a Versioned dataclass with fields that are in RENAMED: as arguments, as attributes, and in pickles."""
    former = _former_names(cls.__dataclass_fields__)  # type: ignore[attr-defined]
    construct = cls.__init__  # type: ignore[misc]
    restore = cls.__setstate__  # type: ignore[attr-defined]

    @functools.wraps(construct)
    def initialize(self: Any, *given: Any, **named: Any) -> None:
        for old, new in former.items():
            if old in named:
                warn_of(cls.__name__, f"{old}=", f"{new}=")
                named[new] = named.pop(old)  # dataclasses.replace() gives both, and means the former.
        construct(self, *given, **named)

    def unpickle(self: Any, state: Any) -> None:
        if isinstance(state, dict):
            state = {former.get(name, name): value for name, value in state.items()}
        restore(self, state)

    def attribute(old: str, new: str) -> property:
        def read(self: Any) -> Any:
            warn_of(cls.__name__, f".{old}", f".{new}")
            return getattr(self, new)

        return property(read, doc=f"The former name of `{new}`.")

    added = {old: attribute(old, new) for old, new in former.items()}
    for name, value in {"__init__": initialize, "__setstate__": unpickle, **added}.items():
        setattr(cls, name, value)
    return cls


def comm_was_first(function: Function) -> Function:
    """For a function or constructor whose `comm` stood before the other arguments."""
    names = [name for name in inspect.signature(function).parameters if name != "comm"]
    place = int(names[0] == "self")
    names.insert(place, "comm")

    @functools.wraps(function)
    def call(*given: Any, **named: Any) -> Any:
        if len(given) <= place or not _is_communicator(given[place]):
            return function(*given, **named)
        warn_of(_name_of(function), "comm as the first argument", "comm=")
        return function(**dict(zip(names, given, strict=False)), **named)

    return cast(Function, call)


def _is_communicator(value: Any) -> bool:
    """By its members, since a program may wrap a communicator or have its own."""
    return callable(getattr(value, "allgather", None)) and isinstance(getattr(value, "rank", None), int)

"""A job's output files, one for each rank, which get their final names only once all are complete."""

import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from posixpath import basename
from typing import Any

import numpy as np

from .._records import Merge
from ..base.logger import counted
from ..comm import Communicator
from ..errors import InvalidArgument
from ..runtime.messages.agreement import agreement
from .parquet_output import write_parquet
from .sources.source import file_system

#: What each format can hold: types of keys, and kinds of values (see csrc/records/value.h).
FORMATS = {
    "tsv": ({"str", "int", "float"}, set("nifsd")),
    "jsonl": ({"str", "int", "float", "tuple"}, set("nifsdp")),
    "parquet": ({"str", "bytes", "int", "float"}, set("ifsbd")),
}
_KINDS = {"n": "None", "i": "int", "f": "float", "s": "str", "b": "bytes", "p": "other objects", "d": "sets"}
_SHARD = re.compile(rf"part-\d{{5,}}-of-\d{{5,}}\.({'|'.join(FORMATS)})")


@dataclass(frozen=True)
class Kinds:
    """The types of keys and the kinds of values in all ranks' results."""

    keys: frozenset[str]
    values: frozenset[str]

    def fit(self, format: str) -> bool:
        keys, values = FORMATS[format]
        one = format != "parquet" or (len(self.keys) <= 1 and (len(self.values) <= 1 or self.values == {"i", "f"}))
        return one and self.keys <= keys and self.values <= values

    def check(self, format: str) -> None:
        """Raises InvalidArgument if the format cannot hold these keys and values."""
        if self.fit(format):
            return
        what = f"keys of type {' and '.join(sorted(self.keys))}"
        if self.values:
            what += f" and values of type {' and '.join(_KINDS[kind] for kind in sorted(self.values))}"
        others = " or ".join(other for other in FORMATS if self.fit(other))
        advice = f"write {others}" if others else "no format can, so leave output= out"
        raise InvalidArgument(f"mapreduce: results have {what}, which {format} cannot hold; {advice}")


class Output:
    """A job's output folder, and this rank's file in it."""

    def __init__(
        self, comm: Communicator, folder: Any, format: str, overwrite: bool, options: dict[str, Any] | None
    ) -> None:
        self.folder, self.options = os.fspath(folder).rstrip("/"), options
        self.format, self._comm, self._overwrite = format, comm, overwrite
        self.old: list[str] = []  # the shards of an earlier job
        self._unpublished_path: str | None = None  # the path of this rank's file, until all ranks have published theirs

    @property
    def files(self) -> list[str]:
        """URLs of all ranks' files."""
        return [f"{self.folder}/{self._shard_name(rank)}" for rank in range(self._comm.size)]

    def prepare(self) -> None:
        """Creates the output folder, and lists an earlier job's shards in it. Only rank 0 calls it.

        Raises InvalidArgument if there are such shards and `overwrite` is false.
        """
        system, path = self._system_and_path()
        system.makedirs(path, exist_ok=True)
        entries = system.ls(path, detail=True)
        self.old = [e["name"] for e in entries if e["type"] == "file" and _SHARD.fullmatch(basename(e["name"]))]
        if self.old and not self._overwrite:
            raise InvalidArgument(
                f"mapreduce: {self.folder} has {counted(len(self.old), 'shard')} already; overwrite=True replaces them"
            )

    def write(self, merge: Merge, kinds: Kinds, bytes: int, step: Callable[[], None]) -> None:
        """Writes all records of `merge` to a temporary file, about `bytes` at a time. Calls `step` after each write."""
        system, path = self._system_and_path()
        self._unpublished_path = f"{path}/.{self._shard_name(self._comm.rank)}.draft"
        with system.open(self._unpublished_path, "wb") as file:
            if self.format == "parquet":
                write_parquet(file, merge, kinds.keys, kinds.values, bytes, step)
                return
            for piece in _tsv_lines(merge, bytes) if self.format == "tsv" else _json_lines(merge, bytes):
                file.write(piece)
                step()

    def publish(self) -> None:
        """Gives all ranks' temporary files their final names, and then deletes an earlier job's shards. Collective."""
        system, path = self._system_and_path()
        name = f"{path}/{self._shard_name(self._comm.rank)}"
        with agreement(self._comm, "mapreduce"):
            system.mv(self._unpublished_path, name)
            self._unpublished_path = name
        self._unpublished_path = None
        with agreement(self._comm, "mapreduce"):
            new = {self._shard_name(rank) for rank in range(self._comm.size)}
            for old in self.old:
                if basename(old) not in new and system.exists(old):
                    with suppress(FileNotFoundError):  # Another rank that shares the folder has deleted it.
                        system.rm(old)

    def move(self, comm: Communicator, *, begun: bool) -> None:
        """Switches to `comm`, the survivors' communicator, and deletes the files of the failed attempt. Collective.

        begun: whether all ranks have learned which existing shards belong to an earlier job. If not, nothing was
            written yet.
        """
        system, path = self._system_and_path()
        written = [self._shard_name(rank) for rank in range(self._comm.size) if begun]
        with agreement(comm, "mapreduce"):
            self._unpublished_path, kept = None, set(map(basename, self.old))
            for name in [f".{name}.draft" for name in written] + [name for name in written if name not in kept]:
                if comm.rank == 0 and system.exists(f"{path}/{name}"):
                    system.rm(f"{path}/{name}")
        self._comm = comm

    def discard(self) -> None:
        """Deletes this rank's file, unless it has been published."""
        if not self._unpublished_path:
            return
        system, _ = self._system_and_path()
        if system.exists(self._unpublished_path):
            system.rm(self._unpublished_path)

    def _shard_name(self, rank: int) -> str:
        return f"part-{rank:05}-of-{self._comm.size:05}.{self.format}"

    def _system_and_path(self) -> tuple[Any, str]:
        system, path = file_system(self.folder, self.options)
        return system, path.rstrip("/")


def _tsv_lines(merge: Merge, bytes: int) -> Iterator[Any]:
    while piece := merge.lines(bytes):
        yield piece


def _json_lines(merge: Merge, bytes: int) -> Iterator[Any]:
    def line(key: Any, value: Any) -> str:
        try:
            return json.dumps([key, value], default=_json_default, allow_nan=False) + "\n"
        except (TypeError, ValueError) as error:
            raise InvalidArgument(f"mapreduce: cannot write the result of key {key!r} as JSON: {error}") from None

    while pairs := merge.pairs(bytes):
        yield "".join(line(key, value) for key, value in pairs).encode()


def _json_default(value: Any) -> Any:
    if isinstance(value, (np.ndarray, np.generic)):
        return value.tolist()
    raise TypeError(f"a {type(value).__name__} has no JSON form")

"""Validates a job's arguments, and lists those on which the ranks must agree."""

import os
from collections.abc import Iterable
from typing import Any

from ..base.arguments import check_name
from ..base.logger import log
from ..comm import Communicator
from ..errors import InvalidArgument
from ..runtime.security.data_keys import Encrypt, Keys
from .maps import Positions, Words
from .output import FORMATS
from .sources.source import Records, Source
from .sources.text import Text

FOLDS = {"sum": "sum", "count": "sum", "min": "min", "max": "max", "set": "set"}  # the core's fold for each `reduce`


def check(
    comm: Communicator, source: Source, map: Any, reduce: Any, combine: Any, partition: str, output: Any, format: str
) -> None:
    """Raises InvalidArgument for an invalid argument of run()."""

    def refuse(what: str, got: Any, wanted: str) -> None:
        raise InvalidArgument(f"mapreduce: on rank {comm.rank} {what} is {got!r}, wanted {wanted}")

    if isinstance(source, Records):
        given = source.iterable
        if isinstance(given, (str, bytes, os.PathLike)):
            refuse("source", given, f"text({given!r}) for a file, or an iterable of records")
        if not isinstance(given, Iterable) and not hasattr(given, "__getitem__"):
            refuse("source", given, "text() and the like, or an iterable of records")
    native = isinstance(map, (Words, Positions))
    if not native and not callable(map):
        refuse("map", map, "a function, Words() or Positions()")
    if isinstance(reduce, str) and reduce not in FOLDS:
        refuse("reduce", reduce, f"a function, or one of {', '.join(FOLDS)}")
    if not (reduce is None or isinstance(reduce, str) or callable(reduce)):
        refuse("reduce", reduce, "a function or a name")
    if reduce is None and combine is None:
        refuse("reduce", reduce, "a function, a name, or None and a combine")
    if combine is not None and (not callable(combine) or isinstance(reduce, str) or native):
        refuse("combine", combine, "None where reduce is a name, or map is Words or Positions, else a function")
    if isinstance(map, Positions) and not isinstance(source, Text):
        refuse("source", type(source).__name__, "text() for Positions")
    if isinstance(map, Positions) and reduce != "set":
        refuse("reduce", reduce, "'set' for Positions")
    if isinstance(map, Words) and reduce == "set":
        refuse("reduce", reduce, "a sum, a function, but not 'set', for Words")
    check_name("mapreduce", "partition", partition, ("hash", "range"), rank=comm.rank)
    check_name("mapreduce", "format", format, FORMATS, rank=comm.rank)
    if output is not None and not isinstance(output, (str, os.PathLike)):
        refuse("output", output, "a path or URL")


def encrypts(comm: Communicator, encrypt: bool | Encrypt, output: Any) -> bool:
    """Returns whether spill files are encrypted. Raises InvalidArgument if `encrypt` is neither a bool nor a key."""
    if encrypt is not True:
        if not Keys("mapreduce", None if encrypt is False else encrypt).writer:
            return False
        if output is not None and comm.rank == 0:
            log.warning(
                "mapreduce: encrypt= covers only spill files, which need no key of yours; the output in %s is "
                "plaintext",
                output,
            )
    from ..runtime.security.openssl import openssl_version  # Only encrypted spills need it.

    openssl_version()
    return True


def facts(
    source: Source, map: Any, reduce: Any, combine: Any, partition: str, output: Any, format: str
) -> dict[str, object]:
    """Returns the arguments that must be the same on all ranks.

    Functions are compared only by name, since the data that they hold may differ between ranks.
    """

    def name(function: Any) -> str:
        return function if isinstance(function, str) else getattr(function, "__qualname__", type(function).__qualname__)

    functions = {"map": name(map), "reduce": name(reduce), "combine": name(combine)}
    return {"source": source.kind, **functions, "partition": partition, "output": str(output), "format": format}

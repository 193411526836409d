"""run(), which executes a job's map, shuffle and reduce phases."""

import contextlib
import functools
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Literal

from .._records import Folder
from ..base.arguments import check_name
from ..comm import Communicator, init
from ..errors import error_context
from ..runtime.messages.agreement import agreement
from ..runtime.security.data_keys import Encrypt
from .arguments import FOLDS, check, encrypts, facts
from .groups import Reducer
from .maps import Positions, Words
from .output import Output
from .pairs import Pairs
from .phases import Phases
from .result import Result
from .sources.source import Records, Source


def run(
    source: Source | Iterable[Any],
    map: Callable[[Any], Pairs] | Words | Positions,
    reduce: str | Callable[[Any, Iterator[Any]], Any] | None = None,
    *,
    combine: Callable[[Any, Any], Any] | None = None,
    partition: str = "hash",
    output: str | None = None,
    format: str = "tsv",
    overwrite: bool = False,
    storage_options: dict[str, Any] | None = None,
    memory: int | str | None = None,
    folder: str | None = None,
    comm: Communicator | None = None,
    progress: Callable[[str, int, int], None] | None = None,
    on_failure: Literal["raise", "continue"] = "raise",
    encrypt: bool | Encrypt = False,
) -> Result:
    """Maps records to pairs, sends the pairs of each key to one rank, and reduces them there. Collective.

    ::

        counts = mapreduce.run(mapreduce.text("books/*.txt"), mapreduce.Words(), "sum", output="counts", memory="256MB")

    Args:
        source: `text`, `jsonl`, `csv`, `parquet` or `libsvm` of the same files on all ranks, which divide them; or this
            rank's own records, an iterable.
        map: ``map(record)`` yields (key, value) pairs. Keys are str, bytes, int, float or tuples of these, of one type
            in a job; values must be picklable.
        reduce: "sum", "min" or "max" of numbers, "count" of values, "set": non-negative integers, distinct and
            ascending, as an int64 array. Or a function of (key, values), where values is an iterator: it returns the
            key's result, or, if it is a generator, yields pairs. "min" and "max" of numbers with a NaN among them are
            NaN.
        combine: folds two values of a key into one, before they are sent; without `reduce` it is the only reduction.
        partition: "hash", or "range": keys are sorted, rank 0 has the first ones.
        output: folder, a path or fsspec URL, for one file per rank; by default the Result keeps the results.
        format: the file format: "tsv", "jsonl" (lines of [key, value]) or "parquet" (columns key and value).
        overwrite: replaces existing shards in `output` once the job has succeeded on all ranks.
        storage_options: fsspec options for the file system of `output`.
        memory: the limit for this rank's process, including memory already in use; bytes, or text such as "256MB".
            By default, 1 GiB more than the process has.
        folder: where records that do not fit spill to unnamed files; by default the system's temporary directory.
        comm: the communicator, by default ``pycoll.init()``.
        progress: called on rank 0 as progress(phase, done, all) about 20 times a second, in a thread. The phase is
            "map" or "reduce"; `done` and `all` are bytes.
        on_failure: with "continue", if ranks are lost after all have entered this call, the survivors map the lost
            ranks' splits again, keep their own map output, and resume from the shuffle. Rank-local records cannot be
            mapped again.
        encrypt: True encrypts the files in `folder`, each with a random key that is discarded with the file; a key, as
            for a Snapshot, does the same. The files in `output` stay plain.

    Returns:
        This rank's Result.

    Raises:
        InvalidArgument: an argument is invalid. Raised on all ranks.
        Error: `map`, `reduce` or `progress` failed on another rank; names the rank and the exception. That rank raises
            the original exception.
        PeerFailed, Timeout: the message names the phase.

    After any of these errors, no output file has its final name.
    """
    comm = init() if comm is None else comm
    source = source if isinstance(source, Source) else Records(source)
    with agreement(comm, "mapreduce") as shared:
        check(comm, source, map, reduce, combine, partition, output, format)
        shared["on_failure"] = check_name("mapreduce", "on_failure", on_failure, ("raise", "continue"), rank=comm.rank)
        shared.update(facts(source, map, reduce, combine, partition, output, format))
        encrypted = shared["encrypt"] = encrypts(comm, encrypt, output)
        spills = Folder(os.fspath(folder or tempfile.gettempdir()), encrypted)
    fold = FOLDS[reduce] if isinstance(reduce, str) else "none"
    out = None if output is None else Output(comm, output, format, overwrite, storage_options)
    order = "key" if partition == "range" else "hash"
    job = Phases(comm, fold, order, out, memory, spills, progress, on_failure == "continue")

    def work() -> Result:
        if not job.prepared:
            job.prepare(source, map)
        job.map(source, map, combine, reduce == "count")
        sources = job.shuffle(keeps_keys=not callable(reduce))
        return job.reduce(sources, _reducer(reduce, combine))

    try:
        return job.until_done(work, source) if job.continues else work()
    except BaseException:
        if out:
            with contextlib.suppress(Exception):  # The first error is the one to raise.
                out.discard()
        with error_context(f"mapreduce: in {job.phase}"):
            raise
    finally:
        job.close()


def _reducer(reduce: Any, combine: Any) -> Reducer | None:
    """Returns the function that reduces a key's values, or None if the core's built-in fold does all the work."""
    if isinstance(reduce, str):
        return None
    if reduce is None:
        return lambda key, values: functools.reduce(combine, values)
    return reduce


__all__ = ["run"]

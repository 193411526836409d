"""`pycoll.launch(function, n)`: runs a Python function on n ranks. Each rank runs this file as its main module."""

import codecs
import io
import os
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from types import FunctionType
from typing import Any

import cloudpickle

from ...base.arguments import check_number, check_whole
from ...base.formats import damaged
from ...comm import init
from ...errors import Error, InvalidArgument
from ...runtime.messages.agreement import describe
from ...runtime.messages.unpickling import unpickle
from . import history
from .summary import causes_first, summary
from .supervise import die_with_parent

_GRACE = 3  # seconds that ranks get to end once one has failed
_CLOUDPICKLE_REDUCERS = cloudpickle.Pickler.dispatch_table  # how to pickle code, cells, modules and the like


def launch[T](function: Callable[..., T], n: int, *arguments: Any, timeout: float | None = None) -> list[T]:
    """Calls ``function(comm, *arguments)`` in `n` new processes of this machine, each a rank; from a notebook, too.

    What ranks print appears here, with their number in front. An interrupt ends them all. As under
    `pycoll run`, pycoll carries their Gloo groups unless PYCOLL_REPLACE_GLOO is 0.

    Args:
        function: anything that cloudpickle takes: it is copied, with the global variables that it uses.
        n: the number of ranks, at least 1.
        arguments: copied to every rank.
        timeout: deadline of every operation in seconds (300, or PYCOLL_TIMEOUT).

    Returns:
        What each call returned, in rank order.

    Raises:
        InvalidArgument: an argument is wrong, or cannot be pickled.
        Error: a rank has died. If it raised an exception, that is raised instead.
    """
    options = ["--launcher", "env", "--tag", "--grace", str(_GRACE), "-n", str(check_whole("launch", "n", n, 1))]
    if timeout is not None:
        options += ["--timeout", str(check_number("launch", "timeout", timeout, above=0))]
    if not callable(function):
        raise InvalidArgument(f"launch: got {function!r}, wanted a function of a communicator")
    try:
        task = cloudpickle.dumps((function, arguments))
    except Exception as error:
        raise InvalidArgument(f"launch: the function or its arguments cannot be pickled: {describe(error)}") from error
    with tempfile.TemporaryDirectory(prefix="pycoll-launch-") as name:
        folder = Path(name)
        write_pickle(folder / "task", task)
        _run_launcher([*options, "--history", str(folder / history.NAME), "-m", __name__, name])
        results = [folder / f"result.{rank}" for rank in range(n)]
        if not all(file.exists() for file in results):
            raise _exception_of_failure(folder)
        return [read_pickle(file) for file in results]


def write_pickle(path: Path, pickled: bytes) -> None:
    """Writes the pickled bytes after their CRC-32."""
    with path.open("wb") as file:
        file.writelines([zlib.crc32(pickled).to_bytes(4, "little"), pickled])


def read_pickle(path: Path) -> Any:
    """Unpickles a file that write_pickle() wrote. Raises InvalidArgument, without unpickling, on a wrong checksum."""
    with path.open("rb") as file:
        crc, pickled = file.read(4), file.read()
    if crc != zlib.crc32(pickled).to_bytes(4, "little"):
        raise damaged("launch", path, "its checksum does not match")
    return unpickle(pickled)


def _run_launcher(options: list[str]) -> None:
    job = subprocess.Popen(
        [sys.executable, "-m", "pycoll.cli", "run", "--quiet", *options],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(str(Path(each).absolute()) for each in sys.path)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
        preexec_fn=die_with_parent,
    )
    assert job.stdout
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    try:
        while chunk := os.read(job.stdout.fileno(), 1 << 16):  # A notebook shows only what passes through sys.stdout.
            with suppress(OSError, ValueError):  # It may be full or closed.
                print(decoder.decode(chunk), end="", flush=True)
    finally:
        job.terminate()
        job.communicate(timeout=_GRACE + 20)


def _exception_of_failure(folder: Path) -> BaseException:
    events = history.read(folder) if (folder / history.NAME).exists() else []
    ends = {event["rank"]: event["error"] or event["how"] for event in events if event["event"] == "rank ended"}
    # These ranks failed by themselves, and the others were ended because of them.
    failed = events[-1].get("failed") if events else None
    ends = {rank: ends[rank] for rank in failed or ends if not (folder / f"result.{rank}").exists()}
    job_error = Error(f"launch: {'; '.join(summary(ends)) or 'the ranks could not be started'}")
    try:
        first = read_pickle(folder / f"raised.{causes_first(ends)[0]}")
    except Exception:  # The rank raised no exception, or none that can be unpickled.
        return job_error
    first.__cause__ = job_error
    return first


def _pickle_main_in_full() -> None:
    """Makes multiprocessing pickle the classes and functions of the caller's `__main__` by value, like cloudpickle.

    A rank can then send them to its worker processes, and get their instances back. By default only their names are
    sent, and the lookup would fail because `__main__` in a rank and its spawned workers is this module.
    """

    def reducer_override(pickler: Any, value: Any) -> Any:
        if type(value) in _CLOUDPICKLE_REDUCERS and type(value) not in pickler.dispatch_table:
            return _CLOUDPICKLE_REDUCERS[type(value)](value)
        if not isinstance(value, (type, FunctionType)):
            return NotImplemented
        # One pickler serves the whole message, so that its functions share their globals.
        if not hasattr(pickler, "copier"):
            pickler.copier = cloudpickle.Pickler(io.BytesIO())
        return pickler.copier.reducer_override(value)

    ForkingPickler.reducer_override = reducer_override  # type: ignore[assignment, method-assign]


def _run_rank(folder: Path) -> None:
    rank = os.environ["RANK"]
    try:
        function, arguments = read_pickle(folder / "task")
        write_pickle(folder / f"draft.{rank}", cloudpickle.dumps(function(init(), *arguments)))
        (folder / f"draft.{rank}").rename(folder / f"result.{rank}")
    except SystemExit, KeyboardInterrupt:
        raise
    except BaseException as error:  # pytest.skip() raises no Exception.
        with suppress(Exception):
            write_pickle(folder / f"raised.{rank}", cloudpickle.dumps(error))
        raise


if __name__ in ("__main__", "__mp_main__"):
    _pickle_main_in_full()
if __name__ == "__main__":
    _run_rank(Path(sys.argv[1]))

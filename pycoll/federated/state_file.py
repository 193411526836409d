"""A federation's state in a file: NumPy's .npz, plain or encrypted, with no pickle in it."""

import fcntl
import glob
import json
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Any

import numpy as np

from ..base.checksums import check_zip
from ..base.formats import check_version, damaged
from ..base.migrations import lift_federation
from ..errors import Error, InvalidArgument
from ..runtime.security.data_keys import Keys
from ..runtime.security.encrypted_files import reading, writing

FORMAT = 2  # Format 1 has no privacy ledger.
_FILE_DESCRIPTION = "a federation's state"
_TABLES = ("optimizer", "residuals")  # of arrays, each of which is an entry TABLE.NAME


def write_state(
    path: Path, state: dict[str, Any], keys: Keys, rank: int | None, operation: str = "Federation.save"
) -> None:
    """Writes a state dict to a file atomically. If writing fails, it raises Error and leaves the file as it was."""
    arrays = {f"{table}.{name}": array for table in _TABLES for name, array in state[table].items()}
    metadata = {name: value for name, value in state.items() if name not in ("parameters", *_TABLES)}
    text = np.frombuffer(json.dumps({"format": FORMAT, **metadata}).encode(), np.uint8)
    try:
        with writing(operation, path, keys, _FILE_DESCRIPTION) as stream:
            np.savez(stream, about=text, parameters=state["parameters"], **arrays)
    except OSError as error:
        raise Error(f"{operation}: {_rank_prefix(rank)}cannot write {path}: {error.strerror}") from error


def read_state(path: Path, keys: Keys, rank: int | None, operation: str = "Federation.load") -> dict[str, Any]:
    """Reads a state dict from a file, and migrates it to the current format.

    Raises InvalidArgument if the file is unreadable, damaged or of a newer format, or if `keys` do not fit it.
    """
    try:
        with reading(operation, path, keys, _FILE_DESCRIPTION) as stream:
            check_zip(stream)
            with np.lib.npyio.NpzFile(stream) as entries:
                return _state_in(entries, operation, path, rank)
    except InvalidArgument:
        raise
    except OSError as error:
        raise InvalidArgument(
            f"{operation}: {_rank_prefix(rank)}cannot read {path}: {error.strerror or error}"
        ) from error
    except (AttributeError, EOFError, KeyError, RuntimeError, TypeError, ValueError) as error:
        raise damaged(operation, path, f"it is not what Federation.save() writes: {error}", rank=rank) from None


def _state_in(entries: Any, operation: str, path: Path, rank: int | None) -> dict[str, Any]:
    state = json.loads(entries["about"].tobytes())
    check_version(operation, path, state.pop("format"), FORMAT, rank=rank)
    for table in _TABLES:
        prefix = f"{table}."
        state[table] = {name.removeprefix(prefix): entries[name] for name in entries if name.startswith(prefix)}
    for table in ("asked", "residuals"):
        state[table] = {int(client): value for client, value in state[table].items()}
    return lift_federation({**state, "parameters": entries["parameters"]})


def lock_state(path: Path, operation: str) -> IO[bytes]:
    """Locks a state file until the returned file is closed, and removes the temporary files of a killed process.

    Raises InvalidArgument if another process holds the lock, or the folder cannot be written.
    """
    with ExitStack() as failure:
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            lock = failure.enter_context(path.with_name(f"{path.name}.lock").open("ab"))
            fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            for draft in path.parent.glob(f".{glob.escape(path.name)}.{'[0-9a-f]' * 8}.draft"):
                draft.unlink()
        except BlockingIOError:
            raise InvalidArgument(f"{operation}: another process is using {path}, wanted a file of its own") from None
        except OSError as error:
            raise InvalidArgument(f"{operation}: cannot write {path}: {error.strerror}") from None
        failure.pop_all()
    return lock


def _rank_prefix(rank: int | None) -> str:
    return "" if rank is None else f"rank {rank} "

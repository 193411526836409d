"""Lets only the lowest rank write a file that the Keras callbacks of several ranks name."""

import os
import secrets
import warnings
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from keras import callbacks

from ..base.logger import level_of_program
from ..comm import Communicator

_PATH_ATTRIBUTES = {
    callbacks.ModelCheckpoint: "filepath",
    callbacks.CSVLogger: "filename",
    callbacks.TensorBoard: "log_dir",
}
_PATH_ATTRIBUTES[callbacks.BackupAndRestore] = "backup_dir"


def leave_one_writer(comm: Communicator, callback_list: list[Any]) -> None:
    """Disables the writing of each callback in the list whose file a lower rank also writes. Collective.

    The same path may name different folders on different hosts, and each folder then needs its own file. Temporary
    marker files show which ranks share a folder.
    """
    paths = {
        i: path if "://" in (path := str(getattr(each, name))) else os.path.realpath(path)
        for i, each in enumerate(callback_list)
        for kind, name in _PATH_ATTRIBUTES.items()
        if isinstance(each, kind)
    }
    gathered = comm.allgather_object((set(paths.values()), secrets.token_hex(8)))

    def marker(path: str, rank: int) -> Path:
        """Returns a rank's marker file, in the innermost folder before any {epoch}. An object store needs none."""
        return Path(path.partition("{")[0] + "_").parent / f".pycoll-{gathered[rank][1]}"

    with ExitStack() as cleanup:
        for path in paths.values():
            if "://" not in path and any(path in theirs for theirs, _ in gathered[comm.rank + 1 :]):
                with suppress(OSError):  # The callback will say what is wrong with the folder.
                    marker(path, comm.rank).parent.mkdir(parents=True, exist_ok=True)
                    marker(path, comm.rank).touch()
                    cleanup.callback(marker(path, comm.rank).unlink, missing_ok=True)
        comm.barrier()
        for i, path in paths.items():
            lower = (rank for rank in range(comm.rank) if path in gathered[rank][0])
            if any("://" in path or marker(path, rank).exists() for rank in lower):
                callback_list[i] = _without_writing(callback_list[i], path)
        comm.barrier()


def _without_writing(callback: Any, path: str) -> Any:
    if type(callback) not in _PATH_ATTRIBUTES:  # A subclass may do more than write, or know which rank it is on.
        sentence = f"SyncCallback: {type(callback).__name__} names {path} on several ranks; let only one write it"
        warnings.warn(sentence, RuntimeWarning, level_of_program())
        return callback
    is_restoring = isinstance(callback, callbacks.BackupAndRestore)
    return callbacks.LambdaCallback(on_train_begin=callback.on_train_begin) if is_restoring else callbacks.Callback()

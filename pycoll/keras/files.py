"""Of ranks whose Keras callbacks name the same file, only the first one writes it."""

import os
import secrets
import warnings
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from keras import callbacks

from ..base.logger import level_of_program
from ..comm import Communicator

_PATHS = {callbacks.ModelCheckpoint: "filepath", callbacks.CSVLogger: "filename", callbacks.TensorBoard: "log_dir"}
_PATHS[callbacks.BackupAndRestore] = "backup_dir"


def leave_one_writer(comm: Communicator, listed: list[Any]) -> None:
    """Replaces, in the list, each callback whose file a lower rank writes. Collective.

    Hosts may have different folders under one path, and each then needs its file. So the ranks leave marks in them.
    """
    paths = {
        i: path if "://" in (path := str(getattr(each, name))) else os.path.realpath(path)
        for i, each in enumerate(listed)
        for kind, name in _PATHS.items()
        if isinstance(each, kind)
    }
    every = comm.allgather_object((set(paths.values()), secrets.token_hex(8)))

    def mark(path: str, rank: int) -> Path:
        """In the innermost folder that the path names before any {epoch}. An object store is always shared."""
        return Path(path.partition("{")[0] + "_").parent / f".pycoll-{every[rank][1]}"

    with ExitStack() as marks:
        for path in paths.values():
            if "://" not in path and any(path in theirs for theirs, _ in every[comm.rank + 1 :]):
                with suppress(OSError):  # The callback will say what is wrong with the folder.
                    mark(path, comm.rank).parent.mkdir(parents=True, exist_ok=True)
                    mark(path, comm.rank).touch()
                    marks.callback(mark(path, comm.rank).unlink, missing_ok=True)
        comm.barrier()
        for i, path in paths.items():
            lower = (rank for rank in range(comm.rank) if path in every[rank][0])
            if any("://" in path or mark(path, rank).exists() for rank in lower):
                listed[i] = _without_writing(listed[i], path)
        comm.barrier()


def _without_writing(callback: Any, path: str) -> Any:
    if type(callback) not in _PATHS:  # A subclass may do more than write, or know which rank it is on.
        sentence = f"SyncCallback: {type(callback).__name__} names {path} on several ranks; let only one write it"
        warnings.warn(sentence, RuntimeWarning, level_of_program())
        return callback
    is_restoring = isinstance(callback, callbacks.BackupAndRestore)
    return callbacks.LambdaCallback(on_train_begin=callback.on_train_begin) if is_restoring else callbacks.Callback()

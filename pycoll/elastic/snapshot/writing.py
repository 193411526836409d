"""Writes a snapshot. All ranks do this together in the background, on a communicator of their own.

Each rank writes and syncs its part. The snapshot gets its final name only once all have done so, and older ones are
removed only once it has that name everywhere. So a complete one exists whenever any process dies.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from torch.distributed.checkpoint import DefaultSavePlanner, FileSystemWriter, SavePlan
from torch.distributed.checkpoint.filesystem import FileSystem

from ...base.logger import log
from ...comm import Communicator
from ...runtime.membership.lineage import record
from ...runtime.messages.agreement import agreement
from ...runtime.security.data_keys import Cipher, Keys
from ...runtime.security.encrypted_streams import EncryptedWriter
from ..ownership import State, Tensors, part_of
from .folder import (
    NOT_FINITE,
    Folder,
    Refusal,
    all_or_none,
    complete_in,
    name_of,
    not_finite_in,
    number_of,
    put,
    snapshots_in,
    step_of,
)
from .manifest import MANIFEST, METADATA, Encryption, File, Manifest
from .peer_memory import keep_for_peers
from .run import Run, runs_in
from .weights import first_not_finite


def write(comm: Communicator, disk: Folder, memory: Folder | None, state: State, run: Run) -> None:
    """Writes one snapshot and removes old ones. Collective. If it raises, the earlier snapshots are unchanged.

    All ranks raise Refusal if some rank cannot write, with that rank and the cause, and MismatchError if ranks save
    different steps. A lost or late rank causes PeerFailed or Timeout.

    memory: the folder for replicas of other nodes' files, or None to keep no replicas.
    """
    with agreement(comm, "Snapshot") as facts:
        facts.update({"the step": state.step, "what all ranks have": state.common})
    is_first = run.begin(comm)
    led_folders = [folder for folder in (disk, memory) if folder and folder.leads]
    with all_or_none(comm, "read", disk.path):
        numbers = [number_of(name) for folder in led_folders for name in snapshots_in(folder.path)]
        names, marked = (complete_in(disk.path), not_finite_in(disk.path)) if disk.leads else ([], [])
        ours = [name for name, run_id in runs_in(disk.path).items() if run_id == run.id] if disk.leads else []
        report = max(numbers, default=0), names, ours, [*marked, *run.damaged], first_not_finite(state)
    highest, all_names, of_run, all_bad, not_finite = zip(*comm.allgather_object(report), strict=True)
    name, complete = name_of(max(highest) + 1, state.step), {name for names in all_names for name in names}
    own = {name for names in of_run for name in names}
    if is_first and complete and comm.rank == 0:
        text = "Snapshot: %s has snapshots of another run; they are kept, and have to be moved before this one resumes"
        log.warning(text, disk.path)
    bad, weight = {name for names in all_bad for name in names}, run.diverged_weight(state.step, not_finite)
    if weight:
        bad.add(name)
        if comm.rank == 0 and own - bad:
            text = "Snapshot: '%s' is not finite at step %d, so %s is kept, and load() prefers it"
            log.warning(text, weight, state.step, max(own - bad, key=number_of))
    for folder in led_folders:
        with _warn_if_removal_fails(comm, folder):
            folder.remove_all_but(complete, 0 if folder is disk else max(highest))
    part = part_of(comm, state)
    try:
        _write_all(comm, disk, memory, name, part, run=run, is_finite=not weight)
        record(comm, "snapshot written", folder=disk.path / name, step=state.step, encrypted=bool(disk.keys.writer))
        for folder in led_folders:
            with _warn_if_removal_fails(comm, folder):
                if folder is memory:
                    folder.begin(name)  # The folder is empty if there was no space for replicas.
                    folder.finish(name)
                folder.remove_old({*own, name}, bad)
    except Refusal:
        for folder in led_folders:
            folder.discard(name)
        raise
    finally:
        for folder in led_folders:
            folder.end()


@contextmanager
def _warn_if_removal_fails(comm: Communicator, folder: Folder) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        log.warning("Snapshot: rank %d could not remove old snapshots in %s: %s", comm.rank, folder.path, error)


def _write_all(
    comm: Communicator, disk: Folder, memory: Folder | None, name: str, part: Tensors, *, run: Run, is_finite: bool
) -> None:
    """Writes all files of a snapshot, and gives it its final name on disk. Collective."""
    folder = disk.unfinished(name)
    encryption, data_key = _new_key(comm, disk.keys, name)
    with all_or_none(comm, "write to", folder):
        if disk.leads:
            disk.begin(name)
            if not is_finite:
                put(folder / NOT_FINITE, b"")
    with all_or_none(comm, "write to", folder):
        folder.mkdir(exist_ok=True)  # a network file system may not show it to this node yet
        written = _write_part(folder, part, comm, data_key)
        files = {path.name: File.at(path) for path in folder.glob(f"__{comm.rank}_*")}
    parts = comm.allgather_object(files)
    if memory:
        keep_for_peers(comm, disk, memory, name, parts)
    all_written, tables = comm.gather_object(written), {}
    with all_or_none(comm, "write to", folder):
        if all_written:
            tables[METADATA] = _write_metadata(folder, all_written, data_key)
            entries = {file: entry for each in parts for file, entry in each.items()}
            entries[METADATA] = File.at(folder / METADATA)
            manifest = Manifest(step_of(name), comm.size, entries, encryption, run.id or "")
            tables[MANIFEST] = (manifest.tagged(data_key) if data_key else manifest).text().encode()
    tables = comm.broadcast_object(tables)
    with all_or_none(comm, "write to", folder):
        if disk.leads:
            for file, content in tables.items():
                put(folder / file, content)
    # All files are on disk now, so the snapshot is complete as soon as any node renames it.
    with all_or_none(comm, "give its name to", folder):
        if disk.leads:
            disk.finish(name)


def _new_key(comm: Communicator, keys: Keys, name: str) -> tuple[Encryption | None, Cipher | None]:
    """Returns a new data key for the snapshot `name`: wrapped, for the manifest, and as a Cipher. Collective.

    Returns (None, None) without encryption. Only the wrapped form is broadcast.
    """
    if not keys.writer:
        return None, None
    wrapped = comm.broadcast_object(keys.writer.wrap(Cipher()))
    return Encryption(name, wrapped), keys.unwrap(name, wrapped)


def _write_part(folder: Path, part: Tensors, comm: Communicator, data_key: Cipher | None) -> tuple[Any, Any]:
    """Writes tensors in the format of torch.distributed.checkpoint. Returns its save plan and the write results."""
    nested: dict[str, Tensors] = {}
    for name, tensor in part.items():
        object_name, _, key = name.partition(".")
        nested.setdefault(object_name, {})[key] = tensor
    planner, writer = DefaultSavePlanner(), _new_checkpoint_writer(folder, data_key)
    planner.set_up_planner(state_dict=nested, is_coordinator=True)
    plans = [SavePlan([])] * comm.size
    plans[comm.rank] = planner.create_local_plan()
    plan = planner.finish_plan(writer.prepare_global_plan(plans)[comm.rank])  # which names the file after the rank
    return plan, writer.write_data(plan, planner).wait()


def _write_metadata(folder: Path, written: list[tuple[Any, Any]], data_key: Cipher | None) -> bytes:
    """Writes and returns torch's metadata file, which lists what all ranks have written."""
    plans, results = zip(*written, strict=True)
    _, metadata = DefaultSavePlanner().create_global_plan(list(plans))
    _new_checkpoint_writer(folder, data_key).finish(metadata, list(results))
    return (folder / METADATA).read_bytes()


def _new_checkpoint_writer(folder: Path, data_key: Cipher | None) -> FileSystemWriter:
    # All tensors are in host memory. An encrypted file is complete only after the point at which torch would sync it.
    writer = FileSystemWriter(folder, sync_files=not data_key, per_thread_copy_ahead=0)
    if data_key:
        writer.fs = _EncryptingFiles(data_key)
    return writer


class _EncryptingFiles(FileSystem):
    """A file system for torch's checkpoint writer that encrypts all data before they reach a file."""

    def __init__(self, data_key: Cipher) -> None:
        self._data_key = data_key

    @contextmanager
    def create_stream(self, path: Any, mode: str) -> Iterator[EncryptedWriter]:
        with Path(path).open(mode) as file:
            name = Path(path).name.removesuffix(".tmp")  # which torch takes off the table's name at the end
            stream = EncryptedWriter(file, self._data_key, name)
            yield stream
            stream.finish()


__all__ = ["write"]

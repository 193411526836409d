"""Writes a snapshot: what all ranks do together in the background, on a communicator of their own.

Each rank writes its part and brings it to the disk. Only once all have, the snapshot gets its name; only once it has
that everywhere, older ones are removed. So one is complete at any moment, whoever ends when.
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
    """Collective. Where it raises, the snapshots before are there as they were.

    Raises Refusal that says who could not write and why, or MismatchError where ranks save different steps, on all
    ranks; PeerFailed or Timeout.
    """
    with agreement(comm, "Snapshot") as facts:
        facts.update({"the step": state.step, "what all ranks have": state.common})
    is_first = run.begin(comm)
    led = [folder for folder in (disk, memory) if folder and folder.leads]
    with all_or_none(comm, "read", disk.path):
        numbers = [number_of(name) for folder in led for name in snapshots_in(folder.path)]
        names, marked = (complete_in(disk.path), not_finite_in(disk.path)) if disk.leads else ([], [])
        ours = [name for name, its in runs_in(disk.path).items() if its == run.id] if disk.leads else []
        mine = max(numbers, default=0), names, ours, [*marked, *run.damaged], first_not_finite(state)
    highest, every, of_run, known, not_finite = zip(*comm.allgather_object(mine), strict=True)
    name, complete = name_of(max(highest) + 1, state.step), {name for names in every for name in names}
    own = {name for names in of_run for name in names}
    if is_first and complete and comm.rank == 0:
        text = "Snapshot: %s has snapshots of another run; they are kept, and have to be moved before this one resumes"
        log.warning(text, disk.path)
    bad, weight = {name for names in known for name in names}, run.diverged_weight(state.step, not_finite)
    if weight:
        bad.add(name)
        if comm.rank == 0 and own - bad:
            text = "Snapshot: '%s' is not finite at step %d, so %s is kept, and load() prefers it"
            log.warning(text, weight, state.step, max(own - bad, key=number_of))
    for folder in led:
        with _tidying(comm, folder):
            folder.remove_all_but(complete, 0 if folder is disk else max(highest))
    part = part_of(comm, state)
    try:
        _write_all(comm, disk, memory, name, part, run=run, is_finite=not weight)
        record(comm, "snapshot written", folder=disk.path / name, step=state.step, encrypted=bool(disk.keys.writer))
        for folder in led:
            with _tidying(comm, folder):
                if folder is memory:
                    folder.begin(name)  # where there was no room, it has nothing
                    folder.finish(name)
                folder.remove_old({*own, name}, bad)
    except Refusal:
        for folder in led:
            folder.discard(name)
        raise
    finally:
        for folder in led:
            folder.end()


@contextmanager
def _tidying(comm: Communicator, folder: Folder) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        log.warning("Snapshot: rank %d could not remove old snapshots in %s: %s", comm.rank, folder.path, error)


def _write_all(
    comm: Communicator, disk: Folder, memory: Folder | None, name: str, part: Tensors, *, run: Run, is_finite: bool
) -> None:
    """Until the snapshot is complete on disks."""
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
    everything, tables = comm.gather_object(written), {}
    with all_or_none(comm, "write to", folder):
        if everything:
            tables[METADATA] = _metadata(folder, everything, data_key)
            about = {file: about for each in parts for file, about in each.items()}
            about[METADATA] = File.at(folder / METADATA)
            manifest = Manifest(step_of(name), comm.size, about, encryption, run.id or "")
            tables[MANIFEST] = (manifest.tagged(data_key) if data_key else manifest).text().encode()
    tables = comm.broadcast_object(tables)
    with all_or_none(comm, "write to", folder):
        if disk.leads:
            for file, content in tables.items():
                put(folder / file, content)
    # All that it consists of is on disks now: from the first name on that is given, it is complete.
    with all_or_none(comm, "give its name to", folder):
        if disk.leads:
            disk.finish(name)


def _new_key(comm: Communicator, keys: Keys, name: str) -> tuple[Encryption | None, Cipher | None]:
    """The data key of a snapshot, if it is encrypted. It travels wrapped, as it is stored. Collective."""
    if not keys.writer:
        return None, None
    wrapped = comm.broadcast_object(keys.writer.wrap(Cipher()))
    return Encryption(name, wrapped), keys.unwrap(name, wrapped)


def _write_part(folder: Path, part: Tensors, comm: Communicator, data_key: Cipher | None) -> tuple[Any, Any]:
    """Writes tensors as torch.distributed.checkpoint does; returns its plan, and where it put them."""
    nested: dict[str, Tensors] = {}
    for name, tensor in part.items():
        what, _, way = name.partition(".")
        nested.setdefault(what, {})[way] = tensor
    planner, writer = DefaultSavePlanner(), _writer(folder, data_key)
    planner.set_up_planner(state_dict=nested, is_coordinator=True)
    plans = [SavePlan([])] * comm.size
    plans[comm.rank] = planner.create_local_plan()
    plan = planner.finish_plan(writer.prepare_global_plan(plans)[comm.rank])  # which names the file after the rank
    return plan, writer.write_data(plan, planner).wait()


def _metadata(folder: Path, written: list[tuple[Any, Any]], data_key: Cipher | None) -> bytes:
    """The table of what all ranks have written."""
    plans, results = zip(*written, strict=True)
    _, metadata = DefaultSavePlanner().create_global_plan(list(plans))
    _writer(folder, data_key).finish(metadata, list(results))
    return (folder / METADATA).read_bytes()


def _writer(folder: Path, data_key: Cipher | None) -> FileSystemWriter:
    # All is in host memory. An encrypted file is complete only after torch would have brought it to the disk.
    writer = FileSystemWriter(folder, sync_files=not data_key, per_thread_copy_ahead=0)
    if data_key:
        writer.fs = _EncryptingFiles(data_key)
    return writer


class _EncryptingFiles(FileSystem):
    """Encrypts what torch's writer writes, before it reaches a file."""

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

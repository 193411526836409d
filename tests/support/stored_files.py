"""Every kind of file that pycoll writes and reads back: today's, and the samples of tests/released.

Each function in FORMATS fills a scratch folder and yields its files, each with the call that reads it.
"""

import argparse
import contextlib
import io
import json
import os
import pickle
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import pytest
from released import HERE, secure, workloads

import pycoll
from pycoll import _records, federated, mapreduce
from pycoll.cli import explain, tune
from pycoll.cli.error import CommandError
from pycoll.cli.run import function, history
from pycoll.cli.timeline import reading
from pycoll.cli.timeline.split import split
from pycoll.cli.timeline.summary import as_text, summarize
from pycoll.elastic.snapshot.loading import recover
from pycoll.federated.deployed import journal, ledger_file
from pycoll.federated.deployed.reply_store import SpooledReply
from pycoll.federated.state_file import read_state
from pycoll.runtime.environment.job import Job
from pycoll.runtime.environment.tuning import load_rules
from pycoll.runtime.membership import former_members
from pycoll.runtime.monitor import flight, timeline
from pycoll.runtime.security.audit_verification import Altered, verify
from pycoll.runtime.security.authority_folder import AuthorityFolder
from pycoll.runtime.security.credentials import Credentials
from pycoll.runtime.security.data_keys import Cipher, Keys, write_key_file


class Stored(NamedTuple):
    """path: the file to damage. read: loads it. name: what an error must contain, if not the path.

    has_checksum: False if a changed digit cannot show, so that other data may load.
    skips: the reader returns a list, and leaves out with a warning what is damaged.
    doubts: the reader may load other data with a warning, because that may also be right.
    """

    path: Path
    read: Callable[[], Any]
    name: str = ""
    has_checksum: bool = True
    skips: bool = False
    doubts: bool = False


def copies(pattern, folder):
    """Of the releases' files and folders that match, each in a folder of its own."""
    found = sorted(HERE.glob(pattern))
    assert found, f"no release has a sample {pattern}"
    for path in found:
        copy = folder / path.relative_to(HERE)
        copy.parent.mkdir(parents=True, exist_ok=True)
        yield Path((shutil.copytree if path.is_dir() else shutil.copy)(path, copy))


def with_old_json(pattern, folder, read, **options):
    for path in copies(pattern, folder):
        yield Stored(path, partial(read, path), has_checksum=b'"crc32"' in path.read_bytes(), **options)


def unnamed_file_in(folder):
    [link] = [link for link in Path("/proc/self/fd").iterdir() if os.path.realpath(link).startswith(f"{folder}/")]
    return link


class Wide(workloads.Clients):
    """Its arrays are longer than what zipfile reads ahead, which would compare their CRCs in passing."""

    def parameters(self):
        return workloads.numbers(3000, 1)

    def train(self, client, parameters, round):
        return parameters + np.float32(0.05) * np.cos(parameters + client)


def federation_saves(comm, folder):
    method = federated.Method(codec="topk:0.2", optimizer=federated.FedAvgM())
    saved = federated.Federation(Wide(), method, comm)
    saved.run(2)

    def read(path, key):
        federation = federated.Federation(Wide(), method, comm)
        federation.load(path, encrypt=key)
        return federation.state_dict()

    for name, key in (("plain", None), ("encrypted", workloads.KEY)):
        saved.save(folder / name, encrypt=key)
        yield Stored(folder / name, partial(read, folder / name, key))


def released_states(comm, folder):
    """Of Federation.save, servers and parties. They have any name, so their first bytes tell."""
    for path in sorted(filter(Path.is_file, HERE.glob("*/**/*"))):
        with path.open("rb") as file:
            head = file.read(39)
        if (is_encrypted := head.startswith(b"pycoll encrypted")) or head.endswith(b"about.npy"):
            [copy] = copies(str(path.relative_to(HERE)), folder)
            yield Stored(copy, partial(read_state, copy, Keys("test", workloads.KEY if is_encrypted else None), None))


def ledgers(comm, folder):
    def read(path):
        return ledger_file.read_ledger(path.with_suffix(""), "Server")

    entry = {
        "run": "a",
        "kind": "local",
        "noise": 1.25,
        "rate": 1.0,
        "rounds": 17,
        "clients": [0, 1],
        "updates": [9, 12],
    }
    ledger_file.write_ledger(folder / "state", {"version": 1, "entries": [entry]})
    yield Stored(folder / "state.ledger", partial(read, folder / "state.ledger"))
    yield from with_old_json("**/*.ledger", folder, read)


def reported_rounds(comm, folder):
    def read(path, round):
        return [round] * journal.was_announced(path, round)

    for path in copies("**/*.reported", folder):
        yield Stored(path, partial(read, path, int(path.read_text())), skips=True)


def spooled_replies(comm, folder):
    for name, key in (("plain", None), ("encrypted", Cipher())):
        (place := folder / name).mkdir()
        with mock.patch("tempfile.tempdir", str(place)):
            reply = SpooledReply([workloads.numbers(3000, seed).view(np.uint8).data for seed in (1, 2)], key)
        yield Stored(unnamed_file_in(place), partial(np.asarray, reply), str(place))


def snapshot_files(comm, folder, pattern):
    def read(directory, keys):
        with recover(comm, directory, keys, set(), is_quiet=False) as found:
            contents = {}
            for name in found.manifest.files:
                with found.content(name) as stream:
                    contents[name] = stream.read()
            return found.manifest, contents

    for snapshot in copies("**/snapshots*/*-step-*", folder):
        is_encrypted = "key" in json.loads((snapshot / "manifest.json").read_text())
        keys = Keys("Snapshot", workloads.KEY if is_encrypted else None)
        for path in sorted(snapshot.glob(pattern)):
            # A changed key id looks like another key, and that error names the snapshot.
            name = str(snapshot) if is_encrypted and path.suffix == ".json" else ""
            yield Stored(path, partial(read, snapshot.parent, keys), name)


def snapshot_manifests(comm, folder):
    return snapshot_files(comm, folder, "manifest.json")


def snapshot_data(comm, folder):
    return snapshot_files(comm, folder, "[._]*")


def trainer_checkpoints(comm, folder):
    pytest.importorskip("transformers")
    from pycoll.transformers.checkpoint import _read

    for pattern in ("pycoll-*-of-*.pt", "optimizer.pt", "scheduler.pt"):
        for number, path in enumerate(copies(f"*/trainer*/**/{pattern}", folder)):
            yield Stored(path, partial(_read, path, SimpleNamespace(comm=comm), mmap=number % 2 == 1))


def tuned_tables(comm, folder):
    rows = [tune.Row("allreduce", 64 << i, 1.0, algo, 0.5) for i, algo in enumerate(("ring", "auto", "tree"))]
    tune.write(folder / "tuned.json", rows, "tcp", 12, "cpu")
    yield Stored(folder / "tuned.json", partial(load_rules, folder / "tuned.json"))
    yield from with_old_json("*/tuned.json", folder, load_rules)


def recorded(folder):
    def body(comm):
        for _ in range(3):
            comm.allreduce(np.ones(4))
        return comm.flight_record(folder / "flight")

    return pycoll.loopback.run(2, body)


def timelines(comm, folder):
    def read(path):
        trace = reading.read(path)
        as_text(summarize(trace), 5)
        split(trace, folder / "parts")
        return trace

    reports = [flight.read(path) for path in recorded(folder)]
    for path in (folder / "timeline.json", folder / "timeline.json.gz"):
        timeline.write(timeline.chrome_trace(reports), path)
        yield Stored(path, partial(read, path))
    yield from with_old_json("*/timeline.json", folder, read)


def flight_records(comm, folder):
    def read(path):
        report = flight.read(path)
        with contextlib.suppress(CommandError), contextlib.redirect_stdout(io.StringIO()):
            explain.main(argparse.Namespace(directory=path.parent, last=3, json=False))
        return report.pack()

    yield from (Stored(path, partial(read, path)) for path in recorded(folder))
    yield from with_old_json("*/flight/rank_*", folder, read)


def histories(comm, folder):
    def read(path):
        return history.read(path.parent)

    with contextlib.closing(history.History([folder / history.NAME])) as written:
        written.note("started", program=["train.py"], ranks=2, pid=4711)
        written.note("rank ended", rank=1, code=3, how="ended with exit code 3", error="", last_words=["boom"])
        written.note("ended", code=3, failed=[1])
    yield Stored(folder / history.NAME, partial(read, folder / history.NAME), skips=True)
    for sample in with_old_json("*/history.jsonl", folder, read, skips=True):
        yield sample._replace(path=sample.path.rename(sample.path.with_name(history.NAME)))


def audit_logs(comm, folder):
    def read(log):
        try:
            return verify(log)
        except Altered as altered:  # The command adds the log's name.
            raise CommandError(f"{log}: {altered}") from None

    for head in copies("**/*.head", folder):
        [log] = copies(str(head.relative_to(folder).with_suffix("")), folder)
        yield from (Stored(path, partial(read, log)) for path in (log, head))


def data_keys(comm, folder):
    """A key file has no checksum, but what it has encrypted has the key's id."""
    wrapped = write_key_file(folder / "data.key").wrap(Cipher())
    yield Stored(folder / "data.key", lambda: Keys("test", folder / "data.key").unwrap("a file", wrapped).id)


def key_folders(comm, folder):
    def identity(place):
        read = Credentials.read("init", place)
        return read.flaw(), signed_in(read.certificate, *read.known, *read.lists), read.der()[-1]

    def authority(place):
        kept = AuthorityFolder(place)
        issued = [kept.issued_to(party, revoked=party == "revoked") for party in secure.ROLES]
        return signed_in(*kept.authority.chain, *kept.lists), [signed_in(*each) for each in issued]

    def signed_in(*content):
        return sorted(getattr(each, "tbs_certlist_bytes", None) or each.tbs_certificate_bytes for each in content)

    for keys in sorted(HERE.glob("*/keys")):
        copy = secure.with_private_keys(keys, folder / keys.parent.name)
        for place, read in ((copy / "a", identity), (copy / "ca", authority)):
            for path in sorted(set(place.rglob("*.pem")) - {place / "request.pem"}):
                # Of a key and its certificate, or a list and its CA, nobody can tell which has changed.
                yield Stored(path, partial(read, place), str(place), doubts=True)


def member_files(comm, folder):
    with mock.patch.dict(os.environ, XDG_CACHE_HOME=str(folder)):
        former_members.remember(Job(0, 3, "127.0.0.1", 29500, "test"), ["127.0.0.1:4001", "127.0.0.1:4002"])
    [path] = folder.glob("pycoll/members/*")
    yield Stored(path, partial(former_members.addresses_in, path), skips=True)
    yield from with_old_json("*/members/*", folder, former_members.addresses_in, skips=True)


def launch_results(comm, folder):
    function.write_pickle(folder / "result.0", pickle.dumps({"loss": 0.25, "weights": workloads.numbers(100, 1)}))
    yield Stored(folder / "result.0", partial(function.read_pickle, folder / "result.0"))


def spills(comm, folder):
    def read(log):
        return _records.Merge("none", "hash", [log.segments()], 5000).pairs(1 << 30)

    for name in ("plain", "encrypted"):
        (place := folder / name).mkdir()
        log = _records.RecordLog(_records.Folder(str(place), name == "encrypted"))
        for number in range(200):
            log.put(number, "x" * number)
        read(log)  # This flushes it.
        yield Stored(unnamed_file_in(place), partial(read, log), str(place))


def mapreduce_output(comm, folder):
    """These are standard formats. Only the pages of Parquet have checksums, which test_refused_files.py covers."""
    pytest.importorskip("pyarrow")

    def read(source):
        return [record for part in source.splits() for batch in source.read(part, 1 << 16, 1 << 20) for record in batch]

    for format, source in {"tsv": mapreduce.text, "jsonl": mapreduce.jsonl, "parquet": mapreduce.parquet}.items():
        options = {"output": str(folder / format), "format": format, "comm": comm, "memory": "64GB"}
        mapreduce.run(workloads.LINES, workloads.words, "sum", **options)
        for path in [*folder.glob(f"{format}/part-*"), *copies(f"*/mapreduce-{format}/part-00000*", folder)]:
            yield Stored(path, partial(read, source(str(path))), has_checksum=False)


FORMATS = (
    federation_saves,
    released_states,
    ledgers,
    reported_rounds,
    spooled_replies,
    snapshot_manifests,
    snapshot_data,
    trainer_checkpoints,
    tuned_tables,
    timelines,
    flight_records,
    histories,
    audit_logs,
    data_keys,
    key_folders,
    member_files,
    launch_results,
    spills,
    mapreduce_output,
)

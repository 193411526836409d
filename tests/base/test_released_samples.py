"""What any release stored opens whole.

A checkpoint is whole if it loads without a warning, its arrays come back to the bit, and further steps end where those
of the run that saved it did, or near there if it had an older training rule.
"""

import json
import pickle
import re
import shutil
import subprocess
import sys
from collections import Counter
from copy import deepcopy
from itertools import pairwise

import numpy as np
import pytest
import torch
from released import (
    HERE,
    RELEASES,
    checkpoints,
    federations,
    folders_with,
    frozen,
    logistic,
    reports,
    secure,
    workloads,
)
from released.workloads import AFTER, BEFORE, Training
from support.federations import Alone, simulated
from support.launch import run_group
from torch.utils._pytree import tree_map_only

import pycoll
from pycoll import cli, loopback, mapreduce
from pycoll.runtime.environment.tuning import load_rules
from pycoll.runtime.membership.former_members import addresses_in
from pycoll.runtime.security.certificates import Identity
from pycoll.runtime.security.policy import Policy

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")


def each_release(name):
    paths = [folder / name for folder in folders_with(name)]
    assert paths, f"no release has a sample {name}"
    return pytest.mark.parametrize("sample", paths, ids=lambda path: path.parent.name)


def load(path):
    return torch.load(path, weights_only=False)  # Some samples have NumPy arrays.


def assert_close(got, wanted, atol=1e-6):
    np.testing.assert_allclose(got, wanted, rtol=1e-5, atol=atol)


def in_processes(size, body):
    run_group(size, body, 240, 60)


def arrays_in(state):
    """As bytes, whatever their keys are in this layout."""
    if isinstance(state, dict):
        state = list(state.values())
    if isinstance(state, (list, tuple)):
        return sum(map(arrays_in, state), Counter())
    return Counter([np.asarray(state).tobytes()] if isinstance(state, (torch.Tensor, np.ndarray)) else [])


def assert_whole(release, name, training, own):
    lost = arrays_in(own["state"]) - arrays_in(training.keeper.state_dict())
    workloads.assert_goes_on(release, name, own["parameters"][::4], training.finish(), own["later"])
    assert not lost


def resume(comm, release, name, saved):
    """From each form of the state: the rank's own, the list of all ranks', and the full one."""
    own = saved["ranks"][comm.rank]
    states = [own["state"]]
    if name.startswith(("distributed", "sharded", "hook")):
        states.append([rank["state"] for rank in saved["ranks"]])
    if saved["full"]:
        states.append(saved["full"])
    for state in states:
        training = Training(name, comm, own["parameters"])
        given = deepcopy(state)
        before = pickle.dumps(tree_map_only(torch.Tensor, id, given))
        training.keeper.load_state_dict(given)
        assert pickle.dumps(tree_map_only(torch.Tensor, id, given)) == before, "loading has changed the caller's state"
        assert_whole(release, name, training, own)


@pytest.mark.extended
@pytest.mark.parametrize("name", workloads.OPTIMIZERS)
def test_an_optimizer_goes_on(name):
    samples = {folder: load(folder / f"{name}.pt") for folder in folders_with(f"{name}.pt")}
    assert samples, f"there is no sample of {name}"
    loopback.run(2, lambda comm: [resume(comm, folder, name, saved) for folder, saved in samples.items()])


def go_on_with_torch(comm, names, scratch):
    """From states, torch's checkpoints and snapshots. They share a start, which takes longer than all of them."""
    workloads.start_torch_group(comm, scratch)
    for name in names:
        assert folders_with(f"{name}.pt"), f"no release has a sample of {name}"
        for release in folders_with(f"{name}.pt"):
            print(release.name, name)
            saved = load(release / f"{name}.pt")
            if name not in workloads.OPTIMIZERS:
                resume(comm, release, name, saved)
            own = saved["ranks"][comm.rank]
            if (release / "torch-checkpoints" / name).exists():
                assert_whole(release, name, checkpoints.from_torch(name, comm, release), own)
            if name in checkpoints.SNAPSHOTS and (release / checkpoints.SNAPSHOTS[name]).exists():
                assert_whole(release, name, checkpoints.from_snapshot(name, comm, release, scratch), own)


@pytest.mark.extended
def test_hooks_fsdp_torch_checkpoints_and_snapshots_go_on(tmp_path):
    names = sorted({*workloads.FSDP, *workloads.HOOKS, *checkpoints.BY_TORCH} - set(workloads.SITES))
    in_processes(2, lambda comm: go_on_with_torch(comm, names, tmp_path))


@pytest.mark.slow
def test_sites_go_on(tmp_path):
    in_processes(4, lambda comm: go_on_with_torch(comm, workloads.SITES, tmp_path))


def test_a_release_lacks_no_sample_of_the_one_before():
    def samples(release):
        return {path.name for path in (HERE / release).iterdir()} - {"frozen.npz"}  # federations/ has its successor.

    for earlier, later in pairwise(RELEASES):
        assert samples(earlier) <= samples(later)
    last = HERE / RELEASES[-1]
    assert {path.name for path in (last / "torch-checkpoints").iterdir()} == set(checkpoints.BY_TORCH)
    assert set(checkpoints.SNAPSHOTS.values()) <= samples(last.name)


def test_a_checkpoint_that_is_not_whole_is_found():
    release = folders_with("distributed-topk.pt")[0]
    saved = load(release / "distributed-topk.pt")
    for rank in saved["ranks"]:
        rank["state"]["state"][0]["momentum_buffer"] *= 1.01
    with pytest.raises(AssertionError, match="Not equal to tolerance"):
        loopback.run(2, lambda comm: resume(comm, release, "distributed-topk", saved))


@pytest.mark.parametrize(("release", "name"), [("3037211", "distributed-elias"), ("3fc34d1", "sparseloco-not-sgd")])
def test_lost_residuals_are_found_under_an_older_rule(release, name):
    saved = load(HERE / release / f"{name}.pt")
    for own in (rank["state"]["pycoll"] for rank in saved["ranks"]):
        for residual in own["residuals"].values() if "residuals" in own else [own["fragments"][0]["residual"]]:
            residual.zero_()
    with pytest.raises(AssertionError, match="of the saving run's way"):
        loopback.run(2, lambda comm: resume(comm, HERE / release, name, saved))


@each_release("encrypted")
def test_encrypted_files_open(sample):
    def body(comm):
        model = torch.nn.ParameterList([torch.zeros(64)])
        snapshot = workloads.encrypted_snapshot(model, comm, sample)
        assert snapshot.load() == len(BEFORE)
        snapshot.close()
        assert_close(model[0].detach(), workloads.numbers(64, comm.rank))
        unbroken = workloads.federation(comm)
        unbroken.run(len(BEFORE) + len(AFTER))
        for suffix, key in (("", workloads.KEY), (".npz", None)):
            federation = workloads.federation(comm)
            assert federation.load(sample / f"federation-{comm.rank}{suffix}", encrypt=key) == len(BEFORE)
            federation.run(len(AFTER))
            assert_close(federation.parameters, unbroken.parameters)

    loopback.run(2, body)


@each_release("federation.pt")
def test_a_federation_goes_on(sample):
    saved = load(sample)

    def body(comm):
        federation = workloads.federation(comm)
        if federation.is_server:
            federation.load_state_dict(saved["state"])
        federation.run(len(AFTER))
        assert_close(federation.parameters, saved["later"])

    loopback.run(2, body)


@pytest.mark.parametrize(
    ("sample", "name"),
    [
        pytest.param(folder, name, id=f"{folder.parent.name}-{name}", marks=[pytest.mark.slow] * (name == "private"))
        for name in federations.NAMES
        for folder in folders_with(f"federations/{name}.pt")
    ],
)
def test_frozen_weights_buffers_and_ledgers_go_on(sample, name):
    saved = load(sample / f"{name}.pt")

    def body(comm):
        from_state, from_file = federations.build(name, comm), federations.build(name, comm)
        from_state.load_state_dict(saved["state"])
        from_file.load(sample / f"{name}.npz")
        unbroken = federations.begun(name, comm)
        for federation in (unbroken, from_state, from_file):
            federation.run(len(AFTER))
        for federation in (from_state, from_file):
            assert_close(federation.parameters, saved["later"], atol=1e-5)
            if name == "private":
                assert_close(federation.epsilon(secure.DELTA), unbroken.epsilon(secure.DELTA))

    loopback.run(1, body)


@each_release("gossip.pt")
def test_gossip_goes_on(sample):
    saved = load(sample)

    def body(comm):
        own = saved["ranks"][comm.rank]
        for state in filter(None, [own["state"], saved["full"]]):
            mixer, x = workloads.mixer(comm), own["x"].copy()
            mixer.load_state_dict(deepcopy(state))
            for _ in AFTER:
                mixer.mix(x)
            mixer.close()
            assert_close(x, own["later"])

    loopback.run(2, body)


@each_release("batches.pt")
def test_batches_go_on(sample):
    saved = load(sample)

    def body(comm):
        batches = workloads.batches(comm)
        batches.load_state_dict(saved[comm.rank]["state"])
        return [*batches, *batches]

    assert loopback.run(2, body) == [rank["later"] for rank in saved]


@each_release("payloads.npz")
def test_payloads_are_read_and_written_as_before(sample):
    with np.load(sample) as wires, np.load(sample.with_name("decoded.npz")) as decoded:
        assert wires.files
        for name in wires.files:
            assert np.array_equal(pycoll.codec.decode(wires[name]), decoded[name]), name
            wire = pycoll.codec.encode(workloads.numbers(300, 1), workloads.CODECS[name])
            assert np.array_equal(wire, wires[name]), name


@each_release("pickles.pickle")
def test_pickles_load(sample):
    pickles = pickle.loads(sample.read_bytes())
    assert {"topk", "powersgd", "warmup", "compression"} <= set(pickles)
    for name, data in pickles.items():
        got, wanted = pickle.loads(data), workloads.OBJECTS[name]
        assert (type(got), repr(got), set(vars(got))) == (type(wanted), repr(wanted), set(vars(wanted))), name


@pytest.mark.parametrize("format", workloads.OUTPUTS)
@each_release("mapreduce-tsv")
def test_output_is_the_input_of_another_job(sample, format):
    pytest.importorskip("pyarrow" if format == "parquet" else "fsspec")
    source, fields = {
        "tsv": (mapreduce.text, lambda line: line.split("\t")),
        "jsonl": (mapreduce.jsonl, list),
        "parquet": (mapreduce.parquet, lambda row: (row["key"], row["value"])),
    }[format]

    def pairs(record):
        word, count = fields(record)
        if format == "tsv":
            word = re.sub(r"\\(.)", lambda found: found[1].replace("t", "\t"), word)
        return [(word, int(count))]

    files = source(str(sample.with_name(f"mapreduce-{format}")))
    [got] = loopback.run(1, lambda comm: dict(mapreduce.run(files, pairs, "sum", comm=comm, memory="64GB")))
    assert got == Counter(word for line in workloads.LINES for word in line.split(" "))


@pytest.mark.slow
@pytest.mark.parametrize("classes", logistic.CLASSES)
@each_release("logistic")
def test_a_logistic_model_predicts_and_is_saved_as_before(sample, classes, tmp_path):
    for file in logistic.run(sample / f"{classes}.libsvm", tmp_path, "--model", sample / f"{classes}-model.txt"):
        assert_close(np.loadtxt(file), np.loadtxt(sample / file.name))


@each_release("tuned.json")
def test_tuned_choices_are_read(sample):
    entries = json.loads(sample.read_text())["entries"]
    rules = load_rules(sample)
    assert len(rules) == len(entries) > 0
    assert Counter(algo for *_, algo, _ in rules) == Counter(entry["algo"] for entry in entries)


def printed(capsys, *words):
    assert cli.main([str(word) for word in words]) == 0
    out, err = capsys.readouterr()
    assert not err
    return out


def assert_intact(log, capsys, *words):
    said = printed(capsys, "audit", "verify", log, *words)
    assert f"{len(log.read_text().splitlines())} lines are intact" in said and "not checked" not in said


@each_release("job-audit.jsonl")
def test_an_audit_log_is_verified(sample, capsys, monkeypatch):
    monkeypatch.setenv("PYCOLL_SECRET", secure.SECRET)
    assert_intact(sample, capsys)


@each_release("keys")
def test_an_authority_remembers_whom_it_has_signed_and_revoked(sample, tmp_path, capsys):
    keys = secure.with_private_keys(sample, tmp_path / "keys")
    assert "client" in printed(capsys, "keys", "show", keys / "a")
    assert "client" in printed(capsys, "keys", "sign", keys / "a", "--ca", keys / "ca")
    assert "2 certificates revoked" in printed(capsys, "keys", "revoke", "a", "--ca", keys / "ca")
    assert cli.main(["keys", "sign", str(keys / "revoked"), "--ca", str(keys / "ca")]) != 0
    assert "is revoked" in capsys.readouterr().err


@each_release("keys")
def test_a_policy_is_read(sample):
    policy = Policy.read("init", sample / "server" / "policy.json")
    assert {action: list(getattr(policy, action)) for action in secure.POLICY} == secure.POLICY


@each_release("policy.json")
def test_the_options_of_a_policy_hold(sample):
    policy = Policy.read("init", sample)
    assert [policy.allows(Identity(name, "member", 1), "join") for name in ("Member", "member")] == [False, True]
    assert not policy.suspend_if_unreadable


@each_release("invariant-sums.bin")
def test_invariant_sums_keep_their_bits(sample):
    assert workloads.invariant_sums() == sample.read_bytes()


def test_cached_addresses_are_read():
    found = {tuple(addresses_in(folder / "addresses")) for folder in folders_with("members/addresses")}
    assert found == {tuple(workloads.ADDRESSES)}


@pytest.mark.slow
@each_release("frozen-deployment")
def test_stored_frozen_weights_replace_those_of_a_server_and_its_parties(sample, tmp_path):
    keys = secure.with_private_keys(sample.with_name("keys"), tmp_path / "keys")
    got = secure.deploy_frozen(keys, shutil.copytree(sample, tmp_path / "site"), secure.ROUNDS + 2, scale=3)
    _, unbroken = frozen.build(Alone())
    unbroken.run(secure.ROUNDS + 2)
    assert_close(got.parameters, unbroken.parameters, atol=1e-5)


@each_release("stopped-deployment")
def test_a_stopped_run_stays_stopped_and_the_next_goes_on(sample, tmp_path):
    keys = secure.with_private_keys(sample.with_name("keys"), tmp_path / "keys")
    site, rounds = shutil.copytree(sample, tmp_path / "site"), secure.ROUNDS + 2
    stopped_at, parameters = secure.deploy_with_stop(keys, site, rounds)
    assert stopped_at == secure.ROUNDS
    assert_close(parameters, simulated(secure.METHOD, rounds, secure.Clients)[1])


@each_release("deployment")
def test_a_deployment_goes_on_with_its_keys_and_its_audit_log(sample, tmp_path, capsys):
    keys = secure.with_private_keys(sample.with_name("keys"), tmp_path / "keys")
    site = shutil.copytree(sample, tmp_path / "site")
    got = secure.deploy(keys, site, secure.ROUNDS + 2)
    assert [report.round for report in got.reports] == [secure.ROUNDS, secure.ROUNDS + 1]
    assert_close(got.parameters, simulated(secure.METHOD, secure.ROUNDS + 2, secure.Clients)[1])
    assert (site / "audit.jsonl").read_bytes().startswith((sample / "audit.jsonl").read_bytes())
    assert_intact(site / "audit.jsonl", capsys, "--ca", keys / "ca" / "ca.pem")


@pytest.mark.slow
@pytest.mark.parametrize("lost", [(), ("state.ledger",), ("state", "*.reported")], ids=["all", "state", "ledger"])
@each_release("private-deployment")
def test_a_private_deployment_counts_its_earlier_rounds(sample, lost, tmp_path):
    keys = secure.with_private_keys(sample.with_name("keys"), tmp_path / "keys")
    assert all(any(sample.glob(pattern)) for pattern in lost)
    site = shutil.copytree(sample, tmp_path / "site", ignore=shutil.ignore_patterns(*lost))
    first = 0 if "state" in lost else secure.ROUNDS
    rounds, epsilons = secure.deploy_privately(keys, site, first + 2)
    assert rounds == [first, first + 1]
    assert_close(epsilons, secure.PRIVACY.epsilon(secure.DELTA, 1.0, secure.ROUNDS + 2))


@pytest.mark.slow
@each_release("intermediate")
def test_an_intermediate_authority_admits_and_refuses_as_before(sample, tmp_path, capsys):
    keys, log = secure.with_private_keys(sample / "keys", tmp_path / "keys"), tmp_path / "audit.jsonl"
    for file in sample.glob("audit.jsonl*"):
        shutil.copy(file, tmp_path)
    done = secure.job(PYCOLL_IDENTITY=keys / "member", PYCOLL_AUDIT=log)
    assert done.returncode == 0, done.stderr
    stored = (sample / "audit.jsonl").read_bytes()
    assert log.read_bytes().startswith(stored) and log.read_bytes() != stored
    assert_intact(log, capsys, "--ca", keys / "ca")
    printed(capsys, "keys", "revoke", "member", "--ca", keys / "ca")
    shutil.copy(keys / "ca" / "crl.pem", keys / "member")
    for name in ("revoked", "denied", "member"):
        done = secure.job(PYCOLL_IDENTITY=keys / name)
        assert done.returncode != 0 and f"party {name!r}" in done.stderr, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("command", reports.COMMANDS)
def test_a_report_has_the_keys_that_it_had(command):
    stored = [json.loads((folder / "json-keys.json").read_text()) for folder in folders_with("json-keys.json")]
    released = {key for keys in stored for key in keys[command]}
    assert released and released <= set(reports.keys(command))


@each_release("flight")
def test_flight_records_are_explained(sample, capsys):
    assert printed(capsys, "explain", sample, "--last", 3).count("allreduce f32[100]") == 6


@each_release("timeline.json")
def test_a_timeline_is_summarized(sample, capsys):
    summary = json.loads(printed(capsys, "timeline", "summary", "--json", sample))
    assert [rank["rank"] for rank in summary["ranks"]] == [0, 1]
    assert sum(sums["bytes"] for sums in summary["codecs"].values()) >= 2 * 3 * 400


@each_release("history.jsonl")
def test_a_history_has_the_events_and_keys_that_it_had(sample, tmp_path):
    """No command reads it, but users' programs do."""
    command = [sys.executable, "-m", "pycoll.cli", "run", "--launcher", "env", "-n", "2", "--history", "history.jsonl"]
    subprocess.run([*command, "sh", "-c", "echo boom >&2; exit 3"], cwd=tmp_path, capture_output=True, timeout=120)

    def keys(file):
        return {(event["event"], key) for event in map(json.loads, file.read_text().splitlines()) for key in event}

    assert keys(sample) <= keys(tmp_path / "history.jsonl")

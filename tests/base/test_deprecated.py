"""Each form of an earlier release does what it did: the table of docs/stability.md."""

import argparse
import copy
import dataclasses
import importlib
import json
import math
import pickle
import shlex
import sys
import time
import warnings
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
from released.workloads import METHOD, Clients, Model, numbers
from support.launch import FileRendezvous, check_command, run_group

import pycoll
import pycoll.cli
import pycoll.torch
from pycoll import deprecated, loopback
from pycoll.cli.doctor.check import warn
from pycoll.cli.run import launch
from pycoll.cli.run.mpirun import Mpi
from pycoll.gossip import Gossip, GossipOptimizer, Ring
from pycoll.runtime.bootstrap.group import make_group
from pycoll.runtime.environment.settings import Settings

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated; use:DeprecationWarning")


def wrapped(cls, comm, **options):
    model = Model()
    return model, cls(torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters(), comm, **options)


def trained(cls, **options):
    def body(comm):
        model, optimizer = wrapped(cls, comm, **options)
        for step in range(4):
            optimizer.zero_grad()
            model(10 + 2 * step + comm.rank).backward()
            optimizer.step()
        optimizer.close()
        return model.weight.tolist()

    return loopback.run(2, body)


def halfway(parameters):
    return torch.optim.SGD(parameters, lr=0.5)


@pytest.mark.parametrize(
    ("cls", "old", "value", "others"),
    [
        (pycoll.LocalSGD, "every", 3, {}),
        (pycoll.DiLoCo, "every", 3, {}),
        (GossipOptimizer, "every", 3, {}),
        (pycoll.DiLoCo, "outer", halfway, {"sync_every": 2}),
    ],
)
def test_a_former_argument_trains_as_the_present_one(cls, old, value, others):
    new = deprecated.RENAMED[old]
    with pytest.deprecated_call(match=f"{cls.__name__}: {old}= is deprecated; use {new}=") as caught:
        got = trained(cls, **{old: value}, **others)
    assert caught[0].filename == __file__
    assert got == trained(cls, **{new: value}, **others) != trained(cls, **others)
    with pytest.raises(pycoll.InvalidArgument, match=f"both {new}= and its former name {old}="):
        cls(None, **{old: value, new: value})


@pytest.mark.parametrize("kind", [lambda comm: comm, pycoll.ContinuingCommunicator], ids=["plain", "continuing"])
def test_everywhere_compresses_inside_a_node(kind):
    def body(comm):
        comm = kind(comm)

        def summed(**options):
            return comm.allreduce(numbers(512, 1 + comm.rank), codec=pycoll.Int8(), **options).tolist()

        with pytest.deprecated_call(match="allreduce: everywhere= is deprecated; use intra_node=") as caught:
            got = summed(everywhere=True)
        assert caught[0].filename == __file__
        assert got == summed(intra_node=True) and summed(everywhere=False) == summed()
        work = comm.allreduce(numbers(512, 1 + comm.rank), codec=pycoll.Int8(), everywhere=True, wait=False)
        assert work.result().tolist() == got
        with pytest.raises(pycoll.InvalidArgument, match="require a codec"):
            comm.allreduce(numbers(4, 1), everywhere=True)
        comm.close()

    run_group(2, body)


def test_compression_has_its_former_field():
    old = pycoll.Compression(pycoll.Int8(), everywhere=True)
    assert (
        old == pycoll.Compression(pycoll.Int8(), intra_node=True) == pycoll.Compression(old.codec, True, "fp32", True)
    )
    with pytest.deprecated_call(match="Compression: .everywhere"):
        assert old.everywhere is True
    assert dataclasses.replace(old, everywhere=False).intra_node is False
    assert dataclasses.replace(old, momentum=0.5).intra_node is True
    loaded = object.__new__(pycoll.Compression)
    loaded.__setstate__({"codec": pycoll.Int8(), "everywhere": True})
    assert loaded == old


def test_comm_may_be_the_first_argument():
    def body(comm):
        assert pycoll.data.scale(comm, 1 + 2 * comm.rank) == [0.5, 1.5][comm.rank]
        assert len(pycoll.data.measured_speeds(comm, lambda: None, 0.001)) == 2
        assert pycoll.federated.Federation(comm, Clients(), METHOD, 1).is_server == (comm.rank == 1)
        mixer, x = Gossip(comm, Ring()), np.full(4, comm.rank, np.float32)
        mixer.mix(x)
        mixer.close()
        assert x.tolist() == [0.5] * 4

    loopback.run(2, body)


def test_a_wrapped_comm_may_be_the_first_argument():
    class Wrapped:
        def __init__(self, comm):
            self._comm = comm

        def __getattr__(self, name):
            return getattr(self._comm, name)

    assert loopback.run(2, lambda comm: pycoll.data.scale(Wrapped(comm), 1 + 2 * comm.rank)) == [0.5, 1.5]


@pytest.mark.parametrize(("old", "new"), deprecated.MOVED.items())
def test_a_moved_module_is_imported(old, new):
    former, present = importlib.import_module(old), importlib.import_module(new)
    assert {name for name in vars(present) if not name.startswith("_")} <= set(dir(former))


@pytest.mark.parametrize("old", deprecated.MOVED)
def test_a_moved_module_is_an_attribute(old):
    former = importlib.import_module(old)
    package, _, name = old.rpartition(".")
    delattr(sys.modules[package], name)  # As it is before the first import.
    assert getattr(sys.modules[package], name) is former
    setattr(sys.modules[package], name, former)


def test_what_never_was_is_missing():
    for name in ("pycoll.cluster", "pycoll.server.cluster"):
        with pytest.raises(ModuleNotFoundError):
            importlib.import_module(name)
    assert not hasattr(pycoll, "cluster") and not hasattr(pycoll.server, "cluster")


def test_old_pickles_and_modules_need_no_import_and_no_torch():
    program = """
import pickle, sys
assert pickle.loads(b"cpycoll.powersgd\\nPowerSGD\\n.") is sys.modules["pycoll"].PowerSGD
import pycoll
assert pycoll.schedule.Warmup is pycoll.Warmup and pycoll.feedback.Feedback is pycoll.Feedback
assert "torch" not in sys.modules and "pycoll.server" not in sys.modules
"""
    check_command([sys.executable, "-c", program], 120)


def test_the_server_package_has_its_names():
    names = {}
    exec("from pycoll.server import *", names)
    assert set(names) >= {"Gate", "Mode", "PSOptimizer", "ParameterServer", "Pending", "bounded"}
    assert (names["ParameterServer"], names["PSOptimizer"]) == (pycoll.ParameterServer, pycoll.PSOptimizer)
    mode = names["bounded"](2)
    assert isinstance(mode, names["Mode"]) and not isinstance("sync", names["Mode"])
    assert mode == names["Mode"]("bounded", 2) == pycoll.parameter_server.bounded(2)
    stored = pickle.dumps(mode, 0).replace(b"pycoll.parameter_server.staleness", b"pycoll.server.gate")
    assert b"server.gate" in stored and pickle.loads(stored) == mode

    class Own(names["Mode"]):
        pass

    assert type(Own("async", 1)) is Own and isinstance(Own("async", 1), type(mode)) and not isinstance(mode, Own)


def test_a_gate_holds_back_who_is_ahead():
    gate = pycoll.server.Gate([0, 1], pycoll.server.bounded(1))
    gate.advance(0)
    assert gate.open(0)
    gate.advance(0)
    assert (gate.open(0), gate.open(1), gate.lead(0), gate.lowest(), gate.slowest()) == (False, True, 2, 0, [1])
    gate = pickle.loads(pickle.dumps(gate))
    gate.leave(1)
    assert gate.open(0) and gate.clocks == {0: 2} and gate.left == {1} and type(gate) is pycoll.server.gate.Gate


def test_a_parameter_server_shows_its_mode():
    def body(comm):
        model, server = wrapped(pycoll.ParameterServer, comm, mode=pycoll.server.bounded(3))
        with server:
            pending = server.push({"bias": torch.ones_like(model.bias)}, wait=False)
            assert isinstance(pending, pycoll.server.Pending)
            pending.wait()
        return server.mode

    assert loopback.run(1, body) == [pycoll.server.bounded(3)]


def test_the_stats_of_a_pool_answer_to_ranks_and_to_names():
    def body(comm):
        with pycoll.TaskPool(comm) as pool:
            if pool:
                assert [pool.submit(abs, -n).result() for n in range(3)] == [0, 1, 2]
                return pool.stats()
        return None

    first = loopback.run(2, body)[0]
    for stats in (first, first.copy(), copy.deepcopy(first), pickle.loads(pickle.dumps(first))):
        assert stats[1] == stats.get(1) == stats["tasks"][1] == 3 and 1 in stats and "tasks" in stats
        assert 2 not in stats and stats.get(2) is None and stats.get(2, 0) == 0 and stats.get("failures", 9) == 0
        assert list(stats) == list(json.loads(json.dumps(stats)))
        assert list(stats) == ["operations", "wire_bytes", "saved_bytes", "failures", "tasks"]
        assert stats == {1: 3} and stats == dict(stats) and stats != {1: 2} and (stats != {1: 3}) is False
        for key in (0, "ranks"):
            with pytest.raises(KeyError):
                stats[key]


def test_present_forms_do_not_warn():
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".* is deprecated; use")
        trained(pycoll.DiLoCo, sync_every=2, outer_optimizer=halfway)
        trained(pycoll.DistributedOptimizer, codec=copy.deepcopy(pycoll.Compression("int8", intra_node=True)))


def test_an_infinite_timeout_is_no_deadline():
    def body(comm):
        with pycoll.TaskPool(comm) as pool:
            assert not pool or list(pool.map(time.sleep, [0.01], timeout=math.inf)) == [None]
        work = pycoll.ContinuingCommunicator(comm).allreduce(np.ones(1), wait=False)
        work.wait(math.inf)
        assert work.result() == 2

    run_group(2, body)


@pytest.mark.parametrize(
    ("vendor", "words", "wanted"),
    [
        ("Open MPI", "-n 4 --hosts a:4,b:4 true", ["mpirun", "--host a:4,b:4", "-n 4"]),
        ("Open MPI", "-n 4 --hosts a:2,b:2 --transport mpi true", ["mpirun", "--host a:2,b:2", "PYCOLL_TRANSPORT=mpi"]),
        ("Open MPI", "--hosts a:2,b:2 --launcher mpi true", ["mpirun", "--host a:2,b:2", "-n 2"]),
        ("Open MPI", "--hosts a:2,b:2 true", ["ssh -T", "-- a", "-- b"]),
        ("Open MPI", "-n 4 --host=a:4,b:4 --time inf true", ["mpirun", "--host a:4,b:4", "PYCOLL_TIMEOUT=inf"]),
        ("Open MPI", "true --host a --time 3 --l 1", ["true --host a --time 3 --l 1"]),
        ("MPICH", "-n 8 --hosts a:2,b:2 true", ["mpirun", "-hosts a:2,b:2", "-n 8"]),
    ],
)
def test_a_former_command_line_starts_its_ranks(vendor, words, wanted, monkeypatch, capsys):
    monkeypatch.setattr(launch, "choose", lambda how: Mpi("mpirun", vendor, (5, 0)))
    assert pycoll.cli.main(["run", "--dry-run", *words.split()]) == 0
    said = " ".join(shlex.split(capsys.readouterr().out))
    assert [part for part in wanted if part not in said] == [], said


@pytest.mark.parametrize(
    "release", sorted(Path(__file__).parents[1].glob("released/*/surface.json")), ids=lambda p: p.parent.name
)
def test_an_abbreviated_option_means_what_it_did(release):
    def meant(start, options):
        return [start] if start in options else [option for option in options if option.startswith(start)]

    parsing = mock.patch.object(argparse.ArgumentParser, "parse_args", autospec=True, side_effect=SystemExit)
    with parsing as parse, pytest.raises(SystemExit):
        pycoll.cli.main([])
    released = [name.split() for name in json.loads(release.read_text())["options"]]
    for command, parser in parse.call_args.args[0]._subparsers._group_actions[0].choices.items():
        former, present = [words[2] for words in released if words[1:-1] == [command]], parser._option_string_actions
        for option in filter(lambda option: option.startswith("--"), former):
            for start in (option[:length] for length in range(3, len(option))):
                if meant(start, former) == [option]:
                    assert [present[name] for name in meant(start, present)] == [present[option]], (command, start)


@pytest.mark.parametrize("caught", [pycoll.TransportError, pycoll.MismatchError])
def test_different_settings_raise_the_error_of_each_release(caught, tmp_path):
    def body(comm):
        settings = Settings(60, algo=["ring", "tree"][comm.rank])
        with pytest.raises(caught, match="PYCOLL_ALGO must be the same"):
            make_group(FileRendezvous(tmp_path, comm.rank, 2, 60), settings)

    run_group(2, body)


def test_the_report_of_doctor_has_the_fix_under_its_former_key(monkeypatch, capsys):
    monkeypatch.setattr("pycoll.cli.doctor.check_hosts.everything", lambda *_: [warn("MPI", "none", "install it")])
    assert pycoll.cli.main(["doctor", "--json", "--hosts", "localhost"]) == 0
    check = json.loads(capsys.readouterr().out)[0]
    assert check["mend"] == check["fix"] == "install it"


def test_the_state_of_the_hook_may_come_before_the_process_group(tmp_path):
    def body(comm):
        net = torch.nn.Linear(64, 32, bias=False)
        how = pycoll.Compression(pycoll.TopK(k=1, exact=True), intra_node=True)
        state = pycoll.torch.state(how, named_parameters=net.named_parameters())
        torch.distributed.init_process_group("pycoll", f"file://{tmp_path}/store", rank=comm.rank, world_size=2)
        model = torch.nn.parallel.DistributedDataParallel(net)
        model.register_comm_hook(state, pycoll.torch.compress_hook)
        model(torch.ones(64) + comm.rank).sum().backward()
        assert 0 < net.weight.grad.count_nonzero() <= 2
        left = comm.allreduce(state.state_dict()["residuals"]["weight"], op="avg")
        assert (net.weight.grad + left).eq(1.5).all()

    run_group(2, body)

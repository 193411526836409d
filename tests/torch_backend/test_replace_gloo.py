"""PYCOLL_REPLACE_GLOO: which groups become pycoll's, which stay, and what is said about it."""

import os
import sys
from pathlib import Path

import pytest
from support.launch import run_command, run_forked

pytest.importorskip("torch")
import torch._dynamo
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

import pycoll.torch

ON = "pycoll: PYCOLL_REPLACE_GLOO is on: Gloo's process groups run over pycoll"


def said(folder, body, backend="gloo", before=lambda: None, **env):
    """What pycoll says on two ranks that run body(group) under the switch."""

    def rank(comm):
        os.environ.update({"PYCOLL_REPLACE_GLOO": "1", "GLOO_SOCKET_IFNAME": "lo"} | env)
        before()
        pycoll.torch.register()
        dist.init_process_group(backend, f"file://{folder}/store", rank=comm.rank, world_size=2)
        dist.all_reduce(x := torch.ones(1))
        assert x == 2
        body(dist.group.WORLD)
        comm.barrier()
        dist.destroy_process_group()

    ranks = run_forked(2, rank)
    output = "".join(one.output for one in ranks)
    assert [one.code for one in ranks] == [0, 0], output
    return [line for line in output.splitlines() if line.startswith("pycoll:")]


def is_ours(group):
    assert group.communicator.stats()["wire_bytes"] > 0


def is_gloos(group):
    assert type(group) is dist.ProcessGroup and group.name() == "gloo"


@pytest.mark.parametrize("backend", ["gloo", None, "cpu:gloo"])
def test_groups_are_pycolls_and_keep_their_names(tmp_path, backend):
    def body(group):
        is_ours(group)
        assert (group.name(), dist.get_backend()) == ("gloo", backend or "undefined")
        assert dist.get_backend_config() == str(dist.BackendConfig(backend or "undefined"))
        assert isinstance(dist.new_group([1]), pycoll.torch.ProcessGroup) == (group.rank() == 1)
        dist.monitored_barrier(dist.new_group(backend="gloo"))
        flags = torch.zeros(2, dtype=torch.uint8) if group.rank() else torch.tensor([True, False])
        dist.broadcast(flags, 0)
        assert flags.tolist() == [1, 0]
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        (model(torch.ones(1)) * group.rank()).backward()
        assert model.module.bias.grad == 0.5

    assert said(tmp_path, body, backend) == [ON]


@pytest.mark.parametrize("value", ["", "0", " Off "])
def test_without_the_switch_nothing_changes(tmp_path, value):
    assert said(tmp_path, is_gloos, "cpu:gloo", forget_other_backends, PYCOLL_REPLACE_GLOO=value) == []


def forget_other_backends():
    """Any other one that a test has registered would take the name from a group of "cpu:gloo"."""
    for name in set(dist.Backend._plugins) - {"PYCOLL"}:
        del dist.Backend._plugins[name]


def test_a_wrong_value_leaves_gloo(tmp_path):
    assert (
        "stay on Gloo: init: PYCOLL_REPLACE_GLOO is 'maybe'" in said(tmp_path, is_gloos, PYCOLL_REPLACE_GLOO="maybe")[0]
    )


def test_an_unknown_torch_leaves_gloo(tmp_path):
    def change_torch():
        make = c10d._new_process_group_helper
        c10d._new_process_group_helper = lambda *given, **named: make(*given, **named)

    assert "in a way that pycoll does not support" in said(tmp_path, is_gloos, before=change_torch)[0]


def test_other_backends_keep_their_groups_and_devices(tmp_path):
    def body(group):
        import torch.testing._internal.distributed.fake_pg

        assert type(dist.new_group(backend="fake")) is dist.ProcessGroup
        mixed = dist.new_group(backend="cuda:fake,cpu:gloo")
        dist.all_reduce(torch.ones(1), group=mixed)
        is_ours(mixed)
        assert type(mixed._get_backend(torch.device("cuda"))).__name__ == "FakeProcessGroup"
        dist.ProcessGroupGloo(dist.FileStore(str(tmp_path / "direct")), group.rank(), 2).barrier().wait()

    on, direct = said(tmp_path, body)
    assert on == ON and "constructs a ProcessGroupGloo itself" in direct


@pytest.mark.parametrize(
    ("backend", "transport", "why"),
    [
        ("gloo", "TCP_TLS", "asks for TLS"),
        ("gloo", "IBVERBS", "IBVERBS"),
        ("cpu:gloo,cuda:nccl", "", "also have nccl"),
        ("gloo", "", "does not load"),
    ],
)
def test_what_pycoll_cannot_replace_is_left_to_torch(monkeypatch, capsys, backend, transport, why):
    """torch's function is a mock, since none of these can be made here."""
    from pycoll.runtime.torch_internals import replace_gloo

    monkeypatch.setattr(c10d, "_new_process_group_helper", lambda group_rank, backend, backend_options=None: backend)
    monkeypatch.setattr(c10d, "is_gloo_available", lambda: False)
    monkeypatch.setenv("PYCOLL_REPLACE_GLOO", "1")
    monkeypatch.setenv("GLOO_DEVICE_TRANSPORT", transport)
    replace_gloo.install(lambda: torch.no_such_name)
    assert c10d._new_process_group_helper(0, backend) == backend
    assert why in capsys.readouterr().err


def test_tls_and_the_interface_carry_over(tmp_path):
    def body(group):
        is_ours(group)
        settings = group.communicator._settings
        assert group.communicator.transport == "tcp" and settings.key.guard and settings.interface == "lo"

    secure = {"PYCOLL_SECURE": "1", "PYCOLL_SECRET": "of-the-tests-alone", "PYCOLL_INTERFACE": ""}
    assert said(tmp_path, body, GLOO_DEVICE_TRANSPORT="TCP_TLS", PYCOLL_TRANSPORT="tcp", **secure) == [ON]


@pytest.mark.cold
@pytest.mark.slow
def test_the_option_of_pycoll_run(tmp_path):
    (program := tmp_path / "unchanged.py").write_text("""
import torch, torch.distributed as dist
dist.init_process_group("gloo")
dist.all_reduce(x := torch.ones(1))
assert x == 2 and dist.group.WORLD.communicator.transport == "shm"
""")
    command = [Path(sys.executable).with_name("pycoll"), "run", "-q", "--replace-gloo", "-n", "2", program]
    done = run_command(command, 120)
    assert done.returncode == 0 and done.stderr.splitlines() == [ON], done.stderr

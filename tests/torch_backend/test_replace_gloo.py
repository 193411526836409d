"""Replacing Gloo: which groups become pycoll's, which stay or are refused, and what is said about it."""

import contextlib
import os
import re
import socket
import sys
from datetime import timedelta

import pytest
from support.commands import PYCOLL
from support.launch import check_command, run_command, run_forked, run_group
from support.namespaces import missing, run_on_hosts
from support.secure_jobs import command

pytest.importorskip("torch")
import torch._dynamo
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

import _pycoll_startup.torch
import pycoll.torch
from _pycoll_startup import plaintext, replace_backends
from _pycoll_startup.state import gloo_replaced_by
from pycoll.runtime.environment.settings import Settings
from pycoll.torch import gloo_ranks

SECURE = {"PYCOLL_SECURE": "1", "PYCOLL_SECRET": "of-the-tests-alone"}
OF_RUN = {"PYCOLL_RUN_RANK": "0"}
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
        with model.join(divide_by_initial_world_size=False):  # Only torch's C++ holds the Work that counts the ranks.
            if group.rank():
                model.zero_grad()
                model(torch.ones(1)).backward()
                assert model.module.bias.grad == 1

    assert said(tmp_path, body, backend) == [ON]


@pytest.mark.parametrize("value", ["", "0", " Off "])
def test_without_the_switch_nothing_changes(tmp_path, value):
    assert said(tmp_path, is_gloos, "cpu:gloo", forget_other_backends, PYCOLL_REPLACE_GLOO=value) == []


def forget_other_backends():
    """Any other one that a test has registered would take the name from a group of "cpu:gloo"."""
    for name in set(dist.Backend._plugins) - {"PYCOLL"}:
        del dist.Backend._plugins[name]


@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ("", ""),
        ("CODEC=None SECURE=off", ""),
        ("RUN_RANK=0", "pycoll run"),
        ("RUN_RANK=0 CODEC=auto REPLACE_GLOO=no", ""),
        ("CODEC=auto", "PYCOLL_CODEC"),
        ("REPLACE_GLOO=yes", "PYCOLL_REPLACE_GLOO"),
        ("SECURE=True", "PYCOLL_SECURE"),
        ("IDENTITY=folder REPLACE_GLOO=0", "PYCOLL_IDENTITY"),
    ],
)
def test_what_replaces_gloo(monkeypatch, variables, cause):
    for each in variables.split():
        monkeypatch.setenv(*f"PYCOLL_{each}".split("="))
    assert gloo_replaced_by() == cause


@pytest.mark.parametrize("variables", [OF_RUN, {"PYCOLL_CODEC": "int8"}, SECURE], ids=lambda each: next(iter(each)))
def test_a_default_is_quiet(tmp_path, variables):
    assert said(tmp_path, is_ours, PYCOLL_REPLACE_GLOO="", **variables) == []


def test_a_wrong_value_is_refused(monkeypatch):
    monkeypatch.setenv("PYCOLL_REPLACE_GLOO", "maybe")
    assert "PYCOLL_REPLACE_GLOO is 'maybe'" in Settings.from_environment().refusal


def hide_arguments():
    make = c10d._new_process_group_helper
    c10d._new_process_group_helper = lambda *given, **named: make(*given, **named)


def test_another_torch_leaves_gloo_unless_the_job_is_secure(tmp_path):
    def body(_):
        os.environ.update(SECURE)
        with pytest.raises(pycoll.InvalidArgument, match=r"Gloo would carry .*does not support"):
            dist.new_group()
        os.environ["PYCOLL_SECURE"] = "0"

    (line,) = said(tmp_path, body, before=hide_arguments, PYCOLL_REPLACE_GLOO="", **OF_RUN)
    assert "stays on Gloo" in line and "does not support" in line and "PYCOLL_" not in line


@pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
@pytest.mark.parametrize("is_secure", [False, True])
def test_packets_show_ddps_weights_and_gradients_unless_the_job_is_secure(is_secure):
    def body(rank):
        os.environ.update(SECURE if is_secure else {}, GLOO_SOCKET_IFNAME="eth0")
        pycoll.torch.register()
        dist.init_process_group("gloo")
        tap, seen = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.htons(3)), b""
        tap.bind(("eth0", 0))
        dist.barrier()
        torch.manual_seed(rank)
        model = torch.nn.parallel.DistributedDataParallel(layer := torch.nn.Linear(32, 32))
        model(torch.randn(4, 32)).square().mean().backward()
        dist.barrier()
        with contextlib.suppress(BlockingIOError):
            while True:
                seen += tap.recv(1 << 16)
        for matrix in layer.weight.detach(), layer.weight.grad:
            assert len(seen) > matrix.nbytes and any(row.tobytes() in seen for row in matrix.numpy()) != is_secure

    run_on_hosts((0, 1), body)


def test_a_secure_job_refuses_gloos_constructor(tmp_path):
    def body(group):
        with pytest.raises(pycoll.InvalidArgument, match=r"constructs a ProcessGroupGloo itself; use init_process"):
            dist.ProcessGroupGloo(dist.HashStore(), 0, 1)

    said(tmp_path, body, **SECURE)


def test_a_job_that_becomes_secure_after_its_gloo_group_is_refused():
    def body(comm):
        _pycoll_startup.torch.replace_backends.cache_clear()  # Another test may have patched this process.
        os.environ.update(SECURE)
        with pytest.raises(pycoll.InvalidArgument, match="set PYCOLL_SECURE before Python starts"):
            Settings.from_environment()

    run_group(1, body, backend="gloo")


@pytest.mark.parametrize(
    ("variables", "words"), [(OF_RUN, "pass --keep-gloo"), ({"PYCOLL_CODEC": "int8"}, "PYCOLL_CODEC is in effect")]
)
def test_a_rank_that_waits_in_vain_names_the_cause(variables, words):
    def body(comm):
        os.environ.update(variables)
        pycoll.torch.register()
        with pytest.raises(pycoll.Timeout, match=words):
            dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=2, timeout=timedelta(0, 0.01))

    run_group(1, body)


@pytest.mark.parametrize("owner", [0, 1])
def test_a_rank_that_has_kept_gloo_is_named(owner):
    def body(comm):
        os.environ.update({"PYCOLL_CODEC": "int8"} if comm.rank == owner else {"PYCOLL_REPLACE_GLOO": "0"})
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        pycoll.torch.register()
        servers = [dist.TCPStore("127.0.0.1", 0, is_master=True)] if comm.rank == owner else []
        port = comm.allgather_object([each.port for each in servers])[owner][0]
        words = f"rank {1 - owner} uses Gloo, but PYCOLL_CODEC has replaced Gloo on rank {owner}"
        with pytest.raises(pycoll.MismatchError, match=words) if servers else pytest.raises(dist.DistNetworkError):
            dist.init_process_group("gloo", store=dist.TCPStore("127.0.0.1", port), rank=comm.rank, world_size=2)
        servers.clear()  # That ends Gloo's wait.

    run_group(2, body)


@pytest.mark.parametrize(("is_file", "keys"), [(True, ["0/1"]), (False, ["0/0", "0/1"])])
def test_addresses_of_an_earlier_gloo_group_do_no_harm(tmp_path, monkeypatch, is_file, keys):
    monkeypatch.setattr(gloo_ranks, "_INTERVAL", 0)
    store = dist.FileStore(str(tmp_path / "store")) if is_file else dist.TCPStore("127.0.0.1", 0, is_master=True)
    for key in keys:
        store.set(key, "address")
    gloo_ranks.GlooRanks(store, 0, 2).refuse()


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


@pytest.fixture
def make(monkeypatch):
    """Calls the patch around a mock of torch's function, which returns its backend, on a machine with Intel's GPU."""

    def factory(group_rank, backend, backend_options=None, enable_reconfigure=False):
        return backend

    def call(backend, variables, **options):
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(name, value)
            plaintext.print_once.cache_clear()
            return c10d._new_process_group_helper(0, backend, **options)

    monkeypatch.setattr(c10d, "_new_process_group_helper", factory)
    monkeypatch.setattr(replace_backends, "_CLASSES", ())
    monkeypatch.setattr(torch._C, "_get_accelerator", lambda: torch.device("xpu"))
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device("xpu"))
    replace_backends.install(lambda: None)
    return call


@pytest.mark.parametrize(
    ("backend", "variables", "options", "why"),
    [
        ("gloo", {"GLOO_DEVICE_TRANSPORT": "TCP_TLS"}, {}, "asks for TLS"),
        ("gloo", {"GLOO_DEVICE_TRANSPORT": "IBVERBS"}, {}, "IBVERBS"),
        ("gloo", {}, {"enable_reconfigure": True}, "reconfigurable"),
        ("cpu:gloo,xpu:xccl", {}, {}, "own class"),
    ],
)
def test_what_pycoll_cannot_replace_is_left_to_torch(make, capsys, backend, variables, options, why):
    assert make(backend, variables | OF_RUN, **options) == backend and not capsys.readouterr().err
    assert make(backend, variables | {"PYCOLL_REPLACE_GLOO": "1"}, **options) == backend
    assert why in capsys.readouterr().err


@pytest.mark.parametrize(
    ("backend", "variables", "options", "words"),
    [
        ("gloo", {"PYCOLL_REPLACE_GLOO": "0"}, {}, "PYCOLL_REPLACE_GLOO is off; unset it"),
        ("gloo", {"GLOO_DEVICE_TRANSPORT": "IBVERBS"}, {}, "IBVERBS; unset it"),
        ("gloo", {}, {"enable_reconfigure": True}, 'pass backend="pycoll"'),
        ("cpu:gloo,cuda:pycoll", {}, {"backend_options": 1}, "Gloo would carry"),
        ("undefined", {}, {}, 'XCCL would carry .* backend="pycoll" .* or "xccl"'),
    ],
)
def test_a_secure_job_refuses_plaintext_that_it_has_not_chosen(make, backend, variables, options, words):
    with pytest.raises(pycoll.InvalidArgument, match=words):
        make(backend, variables | SECURE, **options)


@pytest.mark.parametrize(("backend", "who"), [("xccl", "XCCL"), ("cpu:gloo,xpu:xccl", "Gloo and XCCL")])
def test_a_secure_job_that_names_xccl_is_told_what_is_not_encrypted(make, capsys, backend, who):
    assert make(backend, SECURE) == backend
    (line,) = capsys.readouterr().err.splitlines()
    assert f"the traffic of {who} is not encrypted" in line


TWO_HOSTS = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1"}


@pytest.mark.parametrize(
    ("backend", "variables", "words"),
    [
        ("xccl", TWO_HOSTS, "the traffic of XCCL is not encrypted"),
        ("xccl", {"WORLD_SIZE": "2", "MASTER_ADDR": "node0"}, "the traffic of XCCL is not encrypted"),
        ("undefined", TWO_HOSTS | {"OMPI_COMM_WORLD_SIZE": "2"}, "XCCL is not encrypted"),
        ("gloo", TWO_HOSTS | {"GLOO_DEVICE_TRANSPORT": "IBVERBS"}, "stays on Gloo without encryption"),
        ("undefined", TWO_HOSTS | {"PYCOLL_SECURE": "0"}, ""),
        ("undefined", TWO_HOSTS | {"LOCAL_WORLD_SIZE": "2"}, ""),
    ],
)
def test_chosen_plaintext_between_hosts_gets_one_line(make, capsys, backend, variables, words):
    assert make(backend, OF_RUN | variables) == backend
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == bool(words) and words in "".join(lines)


def test_torch_does_not_choose_xccl_between_hosts_for_the_user(make):
    with pytest.raises(pycoll.InvalidArgument, match=r'XCCL would carry .* backend="pycoll" .* or "xccl"'):
        make("undefined", OF_RUN | TWO_HOSTS)


def test_tls_and_the_interface_carry_over(tmp_path):
    def body(group):
        is_ours(group)
        settings = group.communicator._settings
        assert group.communicator.transport == "tcp" and settings.key.guard and settings.interface == "lo"

    secure = SECURE | {"PYCOLL_INTERFACE": ""}
    assert said(tmp_path, body, GLOO_DEVICE_TRANSPORT="TCP_TLS", PYCOLL_TRANSPORT="tcp", **secure) == [ON]


@pytest.mark.parametrize(
    "words",
    [
        "--keep-gloo --secure",
        "--keep-gloo --audit log",
        "PYCOLL_SECURE=1 --keep-gloo",
        "PYCOLL_IDENTITY=folder --keep-gloo",
        "PYCOLL_REPLACE_GLOO=0 --secure",
        "--env=PYCOLL_REPLACE_GLOO=off --env=PYCOLL_SECURE=1",
    ],
)
def test_pycoll_run_does_not_keep_gloo_in_a_secure_job(monkeypatch, words):
    options = words.split()
    if options[0].startswith("PYCOLL_"):
        monkeypatch.setenv(*options.pop(0).split("="))
    code, text = command("run", "--dry-run", *options, "true")
    assert code and "in a secure job: Gloo carries data in plaintext" in text


def test_the_option_wins_over_an_inherited_variable(monkeypatch):
    monkeypatch.setenv("PYCOLL_REPLACE_GLOO", "0")
    code, text = command("run", "--dry-run", "--launcher", "env", "--secure", "--replace-gloo", "true")
    assert code == 0 and "PYCOLL_REPLACE_GLOO=1" in text


UNCHANGED = """
import os, sys, torch, torch.distributed as dist
assert "pycoll" not in sys.modules or "PYCOLL_CODEC" in os.environ
dist.init_process_group("gloo")
dist.all_reduce(x := torch.ones(1))
assert x == dist.get_world_size()
print(type(dist.group.WORLD).__module__.partition(".")[0])
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("options", "owner"), [([], "pycoll"), (["--keep-gloo"], "torch")])
def test_pycoll_run_replaces_gloo_unless_told_to_keep_it(tmp_path, options, owner):
    (program := tmp_path / "unchanged.py").write_text(UNCHANGED)
    done = run_command([*PYCOLL, "run", "-q", "--env=GLOO_SOCKET_IFNAME=lo", *options, "-n", "2", program], 120)
    assert (done.returncode, done.stdout.split(), done.stderr) == (0, [owner] * 2, "")


LATE = """
import time, torch, torch.distributed as dist
dist.init_process_group("gloo")
store, comm = dist.distributed_c10d._get_default_store(), dist.group.WORLD.communicator
for step in "012":
    if comm.rank == 1:
        store.wait([step])
        time.sleep(0.05)
    work = dist.all_reduce(torch.ones(1), async_op=True)
    if comm.rank == 0:
        while all(event["ended"] for event in comm.events()):
            time.sleep(0.001)
        store.set(step, "")
    work.wait()
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_a_wait_in_the_scripts_own_collective_is_charged_to_the_straggler(tmp_path):
    (program := tmp_path / "late.py").write_text(LATE)
    done = check_command([*PYCOLL, "run", "--codec", "int8", "-n", "2", program], 120)
    assert re.search("waiting .* for rank 1", done.stderr), done.stderr


@pytest.mark.slow
@pytest.mark.cold
def test_a_secure_job_replaces_gloo_although_torch_loads_no_entry_points():
    alone = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    program = f"import os; os.environ['TORCH_DEVICE_BACKEND_AUTOLOAD'] = '0'{UNCHANGED}"
    assert check_command([sys.executable, "-c", program], 120, env=os.environ | SECURE | alone).stdout == "pycoll\n"

"""Replacing NCCL between machines: which groups become pycoll's, and which GPU NCCL's other groups get.

A subclass of Gloo's backend stands in for NCCL's. tests/device/test_script_for_nccl.py has CUDA tensors.
"""

import os
import socket
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest
from support.launch import run_group
from support.secure_jobs import command

pytest.importorskip("torch")
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

import pycoll.torch
from pycoll.runtime.bootstrap import group as bootstrap
from pycoll.runtime.environment import nccl
from pycoll.runtime.environment.settings import Settings
from pycoll.runtime.torch_internals.subgroups import subgroup
from pycoll.torch import nccl_replacement
from pycoll.torch.nccl_replacement import NcclReplacement

pytestmark = pytest.mark.skipif(not hasattr(c10d, "ProcessGroupNCCL2"), reason="wants torch 2.15 or newer, with CUDA")
GPU = torch.device("cuda", 3)  # torch would guess another.
SECURE = {"PYCOLL_SECURE": "1", "PYCOLL_SECRET": "of-the-tests-alone"}
TWO_HOSTS = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1"}
started = []  # The GPU of each NCCL backend that this rank has started.


class StandIn(dist.ProcessGroupGloo):
    def __init__(self, store, rank, size, options, device):
        super().__init__(store, rank, size)
        started.append(device)
        self.device = device

    def split(self, store, ranks, options):
        return StandIn(store, ranks.index(self.rank()), len(ranks), options, self.device)


def said(folder, hosts, body, **env):
    """Returns what pycoll says on ranks that run body(init) under `pycoll run`. hosts: a letter for each rank."""

    def rank(comm):
        def init(backend, **options):
            store = dist.FileStore(str(folder / f"store-{backend}"))
            dist.init_process_group(backend, store=store, rank=comm.rank, world_size=comm.size, **options)
            return dist.group.WORLD

        network = {"GLOO_SOCKET_IFNAME": "lo", "PYCOLL_LINK": "1Gbit/s,0", "PYCOLL_SECRET": SECURE["PYCOLL_SECRET"]}
        os.environ.update({"PYCOLL_RUN_RANK": str(comm.rank)} | network | env)
        bootstrap.node_key = lambda: hosts[comm.rank]
        nccl_replacement.fast_adapters = lambda: os.environ.get("ADAPTERS", "").split()
        pycoll.torch.register()
        c10d.ProcessGroupNCCL2, c10d.is_nccl_available = StandIn, lambda: True
        c10d._nccl2_options = lambda _: SimpleNamespace()
        torch.cuda.device_count = torch.accelerator.device_count = lambda: 4
        torch.accelerator.current_accelerator = lambda check_available=False: torch.device("cuda")
        body(init)
        comm.barrier()

    return [line for line in "".join(run_group(len(hosts), rank)).splitlines() if line.startswith("pycoll:")]


def is_ours(group):
    dist.all_reduce(x := torch.ones(1), group=group)
    return isinstance(group, NcclReplacement) and x == group.size()


@pytest.mark.parametrize("variables", [{}, TWO_HOSTS, SECURE | {"PMI_RANK": "0"}], ids=["asked", "launched", "secure"])
def test_every_name_for_nccl_is_replaced_and_still_reported(tmp_path, variables):
    def body(init):
        for name in "nccl", "nccl2", "nccl-lazy", None, "cpu:gloo,cuda:nccl", "cuda:nccl,cpu:pycoll":
            assert is_ours(group := init(name)) and group.name().startswith("nccl")
            assert dist.get_backend() == (name or "undefined")
            assert dist.get_backend_config() == str(dist.BackendConfig(name or "undefined"))
            dist.destroy_process_group()
        assert not started

    assert said(tmp_path, "ab", body, **variables) == []


@pytest.mark.parametrize("world", ["nccl", "gloo"])
def test_a_subgroup_within_a_machine_stays_on_nccl_and_on_the_scripts_gpu(tmp_path, world):
    def body(init):
        rank = init(world, device_id=GPU).rank()
        near, far = (dist.new_group(ranks, backend="nccl") for ranks in ([0, 1], [1, 2]))
        assert started == [GPU] * (rank < 2) and (rank == 2 or type(near) is dist.ProcessGroup)
        assert rank == 0 or (is_ours(far) and far.bound_device_id == GPU)

    assert said(tmp_path, "aab", body) == []


def test_splits_are_made_as_subgroups_are(tmp_path):
    def body(init):
        world = init("nccl", device_id=GPU)
        name_of = c10d._hash_ranks_to_str  # In older releases of torch, ranks may name a split differently.
        c10d._hash_ranks_to_str = lambda ranks: f"{name_of(ranks)}-{world.rank()}"
        near, far = (dist.split_group(split_ranks=parts) for parts in ([[0, 1], [2, 3]], [[0, 2], [1, 3]]))
        assert started == [GPU] and type(near) is dist.ProcessGroup and is_ours(far)
        assert dist.get_process_group_ranks(far) == [world.rank() % 2, world.rank() % 2 + 2]
        assert world.bound_device_id == GPU and len(c10d._world.pg_map) == 3
        assert c10d._resolve_process_group(near.group_name) is near
        for group in near, far, world:
            dist.destroy_process_group(group)

    said(tmp_path, "aabb", body)


@pytest.mark.parametrize("variables", [{}, TWO_HOSTS | {"LOCAL_WORLD_SIZE": "2"}], ids=["asked", "launched"])
def test_a_job_on_one_machine_stays_on_nccl(tmp_path, variables):
    def body(init):
        assert type(init(None)) is type(dist.new_group()) is dist.ProcessGroup and len(started) == 2

    assert said(tmp_path, "aa", body, **variables) == []


@pytest.mark.parametrize(
    ("variables", "lines"),
    [
        ({"PYCOLL_KEEP_NCCL": "1"}, 1),
        ({"PYCOLL_KEEP_NCCL": "1"} | SECURE, 1),
        ({"OMPI_COMM_WORLD_SIZE": "2"}, 1),
        ({"PYCOLL_SECURE": "0"}, 0),
    ],
)
def test_the_user_can_keep_nccl(tmp_path, variables, lines):
    def body(init):
        assert type(init(None)) is dist.ProcessGroup and len(started) == 1

    heard = said(tmp_path, "ab", body, **TWO_HOSTS | variables)
    assert len(heard) == lines and all("the traffic of NCCL is not encrypted" in line for line in heard)


@pytest.mark.parametrize("variables", [{"PYCOLL_KEEP_NCCL": "0"}, {"PMI_RANK": "0", "PYCOLL_RUN_NO_MPI": "1"}])
def test_nothing_else_keeps_it(tmp_path, variables):
    def body(init):
        assert is_ours(init("nccl"))

    said(tmp_path, "ab", body, **TWO_HOSTS | variables)


def test_the_option_sets_the_variable_and_a_wrong_value_is_refused(monkeypatch):
    code, text = command("run", "--dry-run", "--launcher", "env", "--keep-nccl", "true")
    assert code == 0 and "PYCOLL_KEEP_NCCL=1" in text
    monkeypatch.setenv("PYCOLL_KEEP_NCCL", "maybe")
    assert "PYCOLL_KEEP_NCCL is 'maybe'" in Settings.from_environment().refusal


def test_what_cannot_be_carried_is_refused_with_the_option(tmp_path):
    def body(init):
        def refused(words):
            return pytest.raises(pycoll.InvalidArgument, match=f"NCCL would carry .*{words}.*--keep-nccl")

        with refused("reconfigurable"):
            init("nccl", enable_reconfigure=True)
        with refused('the backend "ucc"'):
            init("cpu:ucc,cuda:nccl")
        with refused("torchcomms"), mock.patch.object(c10d, "_use_torchcomms_enabled", lambda: True, create=True):
            init("nccl")
        with refused("constructs a ProcessGroupNCCL"):
            dist.ProcessGroupNCCL(dist.HashStore(), 0, 2)
        assert not started

    said(tmp_path, "ab", body, **TWO_HOSTS)


def test_a_batch_may_have_messages_to_the_own_rank(tmp_path):
    def body(init):
        rank, out = init("nccl").rank(), torch.zeros(2, 3)
        messages = [dist.P2POp(dist.irecv, out[peer], peer) for peer in (0, 1)]
        messages += [dist.P2POp(dist.isend, torch.full((3,), rank + 10.0 * peer), peer) for peer in (0, 1)]
        assert all(work.wait() for work in dist.batch_isend_irecv(messages))
        assert out.tolist() == [[10 * rank] * 3, [10 * rank + 1] * 3]
        with pytest.raises(pycoll.InvalidArgument, match="both a send and a receive"):
            dist.irecv(out, rank).wait()
        with pytest.raises(pycoll.InvalidArgument, match="from itself, wanted"):
            dist.isend(out[0], rank)

    said(tmp_path, "ab", body)


def test_a_rank_that_waits_in_vain_names_the_option(tmp_path):
    def body(_):
        with pytest.raises(pycoll.Timeout, match="--keep-nccl"):
            dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=2, timeout=timedelta(0, 0.01))

    said(tmp_path, "a", body)


@pytest.mark.parametrize(
    ("variables", "words"),
    [({"ADAPTERS": "mlx5_0"}, "leaves mlx5_0 unused"), ({"PYCOLL_LINK": "25Gbit/s,0"}, "slower")],
)
def test_a_fast_network_gets_one_line_with_the_option(tmp_path, variables, words):
    (line,) = said(tmp_path, "ab", lambda init: (init("nccl"), dist.new_group()), **variables)
    assert words in line and "--keep-nccl" in line


@pytest.mark.parametrize(
    ("given", "found"), [("", ""), ("ib,eth", "ib0,eth0,eth10"), ("=eth1", "eth1"), ("^lo", ""), ("wg", "wg")]
)
def test_nccls_interfaces_are_read_as_nccl_does(monkeypatch, given, found):
    monkeypatch.setattr(socket, "if_nameindex", lambda: list(enumerate(["lo", "eth0", "eth10", "ib0"])))
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", given)
    assert nccl.interfaces() == found


def test_nccls_interface_carries_over(tmp_path):
    def body(init):
        assert init("nccl").communicator._settings.interface == "lo"

    said(tmp_path, "ab", body, NCCL_SOCKET_IFNAME="l", GLOO_SOCKET_IFNAME="none", PYCOLL_INTERFACE="")


@pytest.mark.parametrize("backend", ["nccl", "cuda:nccl,cpu:pycoll", "cpu:pycoll,cuda:nccl"])
def test_pycolls_own_nccl_groups_start_once_and_on_the_scripts_gpu(tmp_path, backend):
    def body(init):
        world = init(backend, device_id=GPU)
        assert started == [GPU]
        subgroup(world, [0, 1])
        assert started == [GPU] * 2
        dist.new_group()
        assert started == [GPU] * 3
        dist.destroy_process_group()

    said(tmp_path, "aa", body)

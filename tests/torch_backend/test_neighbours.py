"""Where the process group carries payloads, exchanges inside a host wait for no other host. Gloo has NCCL's place."""

from datetime import timedelta
from unittest.mock import patch

import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
pytest.importorskip("torch._dynamo")  # DDP imports it, and forked ranks would each do so again
import torch.distributed as dist  # noqa: E402
from torch.distributed import distributed_c10d as c10d  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import pycoll.torch  # noqa: E402
from pycoll.runtime.bootstrap import group as bootstrap  # noqa: E402
from pycoll.runtime.environment.launcher import timeout_of  # noqa: E402
from pycoll.runtime.torch_internals.subgroups import subgroup  # noqa: E402
from pycoll.torch.ddp.compression_hook import HookState  # noqa: E402

HOSTS = "abbab"


def gradient(rank):
    return torch.outer(torch.arange(128.0).cos(), torch.arange(256.0).sin()) * (rank + 1)


def train(group, codec, hosts):
    """Returns the third mean, and the bytes of each exchange of all three that waits for another host."""
    rank, far = dist.get_rank(), []
    all_to_all, batch = dist.all_to_all_single, dist.batch_isend_irecv

    def note(parts):
        if counts := [count for peer, count in parts if hosts[peer] != hosts[rank]]:
            far.append(sum(counts))

    def noting_all_to_all(out, x, incoming, outgoing, group, **options):
        note(zip(dist.get_process_group_ranks(group), map(sum, zip(incoming, outgoing, strict=True)), strict=True))
        return all_to_all(out, x, incoming, outgoing, group, **options)

    def noting_batch(messages):
        note((each.peer, each.tensor.numel()) for each in messages)
        return batch(messages)

    model = DistributedDataParallel(torch.nn.Linear(256, 128, bias=False), process_group=group)
    with (
        patch.object(bootstrap, "node_key", lambda: hosts[rank]),
        patch.object(HookState, "_travels_by", lambda *_: True),
        patch.multiple(dist, all_to_all_single=noting_all_to_all, batch_isend_irecv=noting_batch),
    ):
        model.register_comm_hook(pycoll.torch.state(codec, process_group=group), pycoll.torch.compress_hook)
        for _ in range(3):
            model.zero_grad()
            model(torch.eye(256)).backward(gradient(rank).T)
    return model.module.weight.grad, far


def test_only_the_two_shots_wait_for_other_hosts():
    def body(comm):
        everybody, some = list(range(comm.size)), [0, 1, 2, 4]
        for ranks, hosts in (everybody, HOSTS), (everybody, "aabbc"), (some, HOSTS):
            group = dist.new_group(ranks)
            for codec in ("int8", "lowrank:2") * (comm.rank in ranks):
                mean, far = train(group, codec, hosts)
                assert far and all(far) and (codec != "int8" or len(far) == 2 * 3), (ranks, hosts, codec, far)
                wanted = sum(map(gradient, ranks)) / len(ranks)
                assert (mean - wanted).norm() < (0.1 if codec == "int8" else 0.5) * wanted.norm(), (ranks, hosts, codec)

    run_group(len(HOSTS), body, backend="gloo")


@pytest.mark.parametrize("ranks", [[0, 1, 2, 3], [0, 1, 2]], ids=["all ranks", "some ranks"])
def test_all_ranks_get_the_same_number_of_groups(ranks):
    """torch hashes that number into the names of the script's later groups."""

    def body(comm):
        group, before = dist.new_group(ranks), len(c10d._world.pg_names)
        if comm.rank in ranks:
            train(group, "int8", HOSTS)
        assert len(c10d._world.pg_names) - before == (len(ranks) == comm.size)
        assert dist.new_group().group_name == "2"

    run_group(4, body, backend="gloo")


def test_a_subgroup_needs_only_its_members():
    def body(comm):
        group, world = dist.new_group(timeout=timedelta(seconds=77)), dist.group.WORLD
        dist.new_group([0])  # The members are now in different numbers of groups.
        if comm.rank == 1:
            return comm.barrier()
        world.bound_device_id = device = torch.device("cuda", 0)  # as after init_process_group(device_id=...)
        with patch.object(c10d, "_get_split_source", side_effect=AssertionError("all ranks would have to split")):
            made = subgroup(group, [0, 2])
        assert world.bound_device_id == device and timeout_of(made) == 77 and subgroup(group, [0, 2]) is made
        dist.all_reduce(total := torch.tensor(comm.rank + 1), group=made)
        assert total == 4 and dist.get_process_group_ranks(made) == [0, 2]
        return comm.barrier()

    run_group(3, body, backend="gloo")

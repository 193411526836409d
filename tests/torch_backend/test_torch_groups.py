"""How groups of torch.distributed begin over pycoll: again, in an old store, and where ranks do not mean the same."""

import os
import re
import warnings
from datetime import timedelta

import pytest
from support.launch import run_forked, run_group

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402

import pycoll  # noqa: E402


def begin(comm, path, **more):
    dist.init_process_group("pycoll", f"file://{path}", rank=comm.rank, world_size=comm.size, **more)


def summed(group=None):
    x = torch.full((1,), float(dist.get_rank()))
    dist.all_reduce(x, group=group)
    return x.item()


def test_groups_made_again_with_other_members(tmp_path):
    def body(comm):
        store = dist.FileStore(str(tmp_path / "store"), comm.size)  # one for both times
        for members in ([0, 1], [1, 2], [0, 1, 2]):
            dist.init_process_group("pycoll", store=store, rank=comm.rank, world_size=comm.size)
            group = dist.new_group(members, timeout=timedelta(seconds=20))
            if comm.rank in members:
                assert summed(group) == sum(members)
            assert summed() == 3
            dist.destroy_process_group()

    run_group(3, body)


def test_a_file_left_by_a_crash(tmp_path):
    def crash(comm):
        begin(comm, tmp_path / "store")
        comm.barrier()
        os._exit(3)

    def go_on(comm):
        begin(comm, tmp_path / "store")
        assert summed() == 1

    assert [rank.code for rank in run_forked(2, crash)] == [3, 3]
    assert (tmp_path / "store").exists()
    run_group(2, go_on)


def test_a_monitored_barrier_does_not_take_old_news(tmp_path):
    """Rank 1 came to the barrier of a group that is gone, not to this one's."""

    def body(comm):
        store = dist.FileStore(str(tmp_path / "store"), comm.size)
        for comes in (True, False):
            dist.init_process_group("pycoll", store=store, rank=comm.rank, world_size=comm.size)
            if comes:
                dist.group.WORLD.monitored_barrier(timedelta(seconds=20))
            elif comm.rank == 0:
                with pytest.raises(pycoll.Timeout, match=r"Rank 1 failed to pass"):
                    dist.group.WORLD.monitored_barrier(timedelta(seconds=0.2))
            comm.barrier()
            dist.destroy_process_group()

    run_group(2, body)


@pytest.mark.quick
def test_new_group_with_lists_that_differ(tmp_path):
    def body(comm):
        begin(comm, tmp_path / "store")
        mine = [[0, 1], [1, 2], [0, 2]][comm.rank]
        sentence = re.escape(f"rank {comm.rank} called new_group({mine}); rank ")
        with pytest.raises(pycoll.MismatchError, match=sentence):
            dist.new_group(mine)
        assert summed() == 3  # the group of all can be used on

    run_group(3, body)


@pytest.mark.parametrize("world", ["pycoll", "gloo"])
def test_groups_without_a_rank_in_common_are_made_at_once(world):
    """torch gives them one name; so it does in new_subgroups(group=...)."""

    def body(comm):
        group = dist.new_group([0, 3] if comm.rank in (0, 3) else [1, 2], backend="pycoll")
        assert summed(group) == 3

    run_group(4, body, backend=world)


def test_messages_name_ranks_of_the_world(tmp_path):
    def body(comm):
        begin(comm, tmp_path / "store")
        group = dist.new_group([1, 2])
        if comm.rank:
            with pytest.raises(pycoll.MismatchError, match=r"rank 1 called .* rank 2 called"):
                dist.all_reduce(torch.zeros(comm.rank), group=group)

    run_group(3, body)


@pytest.mark.skipif(torch.cuda.is_available(), reason="here there is CUDA")
def test_sharded_tensors_are_gathered_where_there_is_no_cuda(tmp_path):
    """torch makes what it gathers into on the last device that a backend has."""

    def body(comm):
        from torch.distributed._shard import sharded_tensor
        from torch.distributed._shard.sharding_spec import ChunkShardingSpec

        warnings.simplefilter("ignore")
        begin(comm, tmp_path / "store")
        tensor = sharded_tensor.zeros(ChunkShardingSpec(0, ["rank:0/cpu", "rank:1/cpu"]), 4)
        tensor.local_shards()[0].tensor.fill_(comm.rank)
        whole = torch.empty(4) if comm.rank == 0 else None
        tensor.gather(0, whole)
        assert whole is None or whole.tolist() == [0, 0, 1, 1]

    run_group(2, body)


def test_calls_without_tensors_are_refused(tmp_path):
    """On the rank that makes them, at once: nothing would have been done."""

    def body(comm):
        begin(comm, tmp_path / "store")
        group, x = dist.group.WORLD, torch.ones(1)
        calls = [
            lambda: group.allreduce([]),
            lambda: group.allreduce_coalesced([]),
            lambda: group.allgather([], []),
            lambda: group.allgather([[x] * 2], []),
            lambda: group.allgather([[]], [x]),
            lambda: group.allgather_coalesced([], []),
            lambda: group.allgather_into_tensor_coalesced([], []),
            lambda: group.reduce_scatter([], []),
            lambda: group.reduce_scatter([x], [[]]),
            lambda: group.reduce_scatter_tensor_coalesced([], []),
            lambda: group.reduce_scatter_tensor_coalesced([x], []),
            lambda: group.alltoall([], []),
            lambda: group.broadcast([]),
            lambda: group.reduce([]),
            lambda: group.gather([], []),
            lambda: group.scatter([], []),
            lambda: group.send([], 1 - comm.rank, 0),
            lambda: group.recv([], 1 - comm.rank, 0),
        ]
        for number, call in enumerate(calls):
            with pytest.raises(pycoll.InvalidArgument, match=r"got .*(wanted|for 0 inputs|for 2 ranks)"):
                print(number, flush=True)
                call()
        assert summed() == 1

    run_group(2, body)

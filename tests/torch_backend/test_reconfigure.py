"""torch's reconfigure: members that the caller names. Through torch.distributed where that has it, from 2.14 on."""

import os
import signal
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from support.launch import run_group

import pycoll
from pycoll.torch.reconfigurable import ReconfigurableGroup


class Member:
    """One of three processes, before the first reconfigure."""

    def __init__(self, comm, folder):
        self.me, store = comm.rank, dist.FileStore(str(folder / "store"))
        if hasattr(dist, "_reconfigure"):
            dist.init_process_group("pycoll", store=store, rank=self.me, world_size=3, enable_reconfigure=True)
            assert dist._supports_reconfigure()
            self.group = dist.group.WORLD
        else:
            self.group = ReconfigurableGroup(store, self.me, 3, 20, "0")
        self.handles = comm.allgather_object(self.group.get_reconfigure_handle())

    def go_with(self, uuid, members, seconds=20):
        handles = type(members)(self.handles[member] for member in members)
        options = {"uuid": uuid, "handles": handles, "timeout": timedelta(seconds=seconds)}
        if hasattr(dist, "_reconfigure"):
            dist._reconfigure(**options).wait()
        else:
            self.group.reconfigure(SimpleNamespace(**options)).wait()

    def total(self):
        """Has a digit for each member."""
        x = torch.tensor([10**self.me])
        self.group.allreduce([x], dist.AllreduceOptions()).wait()
        return x.item()


def test_groups_part_and_merge(tmp_path):
    def body(comm):
        member = Member(comm, tmp_path)
        member.go_with(1, [1] if member.me == 1 else [2, 0])
        assert (member.group.rank(), member.group.size()) == [(1, 2), (0, 1), (0, 2)][member.me]
        assert member.total() == (10 if member.me == 1 else 101)
        comm.barrier()
        member.group.abort()
        member.go_with(2, {0, 1, 2})
        assert (member.group.rank(), member.total()) == (member.me, 111)

    run_group(3, body)


def test_after_a_death(tmp_path):
    def body(comm):
        member = Member(comm, tmp_path)
        member.go_with(1, [0, 1, 2])
        assert member.total() == 111
        if member.me == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        with pytest.raises(pycoll.PeerFailed, match="rank 0"):
            member.total()
        member.go_with(2, [1, 2])
        assert member.total() == 110

    run_group(3, body, killed={0})


def test_what_is_refused_changes_nothing(tmp_path):
    def body(comm):
        member = Member(comm, tmp_path)
        me, other = member.me, (member.me + 1) % 3
        with pytest.raises(pycoll.Error, match="call reconfigure first"):
            member.total()
        member.go_with(1, [0, 1, 2])
        for uuid, members, words in ((1, [me], "already used"), (2, [other], "its own"), (2, [me, me], "each once")):
            with pytest.raises(pycoll.InvalidArgument, match=words):
                member.go_with(uuid, members)
        with pytest.raises(pycoll.Timeout, match="did not arrive"):
            member.go_with(2, [me, other], 0.2)
        assert member.total() == 111

    run_group(3, body)

"""A new group takes over the TCP link of an older one."""

import gc

import numpy as np
from support.launch import FileRendezvous, run_group

import pycoll
from pycoll.runtime.bootstrap import group
from pycoll.runtime.environment.settings import Settings


def test_the_older_group_may_close_while_the_ranks_meet(tmp_path):
    """As one does that closes in the background: rank 0 has told the others of its link by then."""

    def body(comm):
        def make(name):
            (folder := tmp_path / name).mkdir(exist_ok=True)
            rendezvous = FileRendezvous(folder, comm.rank, comm.size, 30)
            return pycoll.Communicator(group.make_group(rendezvous, Settings(20, transport="tcp")))

        older, join = [make("older")], group.join

        def close_and_join(*arguments):
            if comm.rank == 0:
                older.pop().close()
                gc.collect()
            return join(*arguments)

        group.join = close_and_join
        assert make("newer").allreduce(np.ones(1)) == comm.size

    run_group(2, body, transport="shm")

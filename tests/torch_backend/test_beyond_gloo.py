"""What programs for the backend "pycoll" may rely on, although Gloo does not offer it."""

import time
from datetime import timedelta

import pytest

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from support.torch_ranks import run  # noqa: E402
from support.waiting import until  # noqa: E402

from pycoll.comm.closing import closing  # noqa: E402


@pytest.mark.parametrize("transport", ["shm", "tcp"])
@pytest.mark.extended
def test_a_dropped_group_completes_receives_whose_message_is_sent(transport, monkeypatch):
    """The other receives form a cycle, and never get a message."""
    monkeypatch.setenv("PYCOLL_TRANSPORT", transport)

    def body(world):
        group, rank, x = dist.new_group(), world.rank(), torch.zeros(1 << 20)
        for source in ((rank + 1) % 3, None):
            dist.irecv(torch.zeros(1), source, group, tag=1)
        if rank == 0:
            dist.irecv(x, 1, group)
        if rank == 1:
            time.sleep(1.3)
            dist.send(x + 1, 0, group)
        dist.destroy_process_group(group)
        del group
        until(lambda: not closing)
        assert (x == (rank == 0)).all()
        dist.barrier()

    run(3, body)


def test_a_receive_into_a_view_may_stay_posted():
    def body(group):
        x = torch.zeros(4)
        group.set_timeout(timedelta(seconds=0.2))
        work = dist.irecv(x[::2], 1 - group.rank())
        time.sleep(0.5)
        group.set_timeout(timedelta(minutes=1))
        dist.send(torch.ones(2), 1 - group.rank())
        dist.barrier()
        work.wait()
        assert x.tolist() == [1, 0, 1, 0]

    run(2, body)


def test_a_negated_output_is_written_under_a_mode():
    import torch._dynamo
    from torch.utils.flop_counter import FlopCounterMode

    def body(group):
        x = torch.tensor([1 + 2j]).conj().imag
        with FlopCounterMode(display=False):
            dist.all_reduce(x)
        assert x == -4

    run(2, body)


def test_a_monitored_barrier_leaves_no_keys_in_the_store():
    def body(group):
        group.monitored_barrier()
        dist.barrier()
        before = group.get_group_store().num_keys()
        dist.barrier()
        group.monitored_barrier()
        dist.barrier()
        assert group.get_group_store().num_keys() == before
        dist.barrier()

    run(2, body)

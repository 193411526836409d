"""Short calls of a process group: who runs an asynchronous one makes no difference to the program."""

import signal
import threading
import time
from datetime import timedelta
from unittest import mock

import pytest

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from support.torch_ranks import run  # noqa: E402
from support.waiting import Flags, until  # noqa: E402

import pycoll  # noqa: E402


def wait_promptly(group):
    """After this the group puts short calls off."""
    for _ in range(100):
        dist.all_reduce(torch.ones(1), group=group, async_op=True).wait()


def test_ranks_may_differ_in_how_their_tensors_lie():
    """Rank 0 makes the calls in place, and rank 1 by way of copies."""

    def body(group):
        rank = group.rank()

        def of(*values):
            return torch.tensor(values, dtype=torch.float32).repeat_interleave(1 + rank)[:: 1 + rank]

        for async_op in (False, True):
            for call, given, named, wanted in (
                (dist.all_reduce, [of(rank, 2)], {"op": dist.ReduceOp.MAX}, [1, 2]),
                (dist.reduce, [of(rank, 2)], {"dst": 0}, [1, 2 if rank else 4]),
                (dist.broadcast, [of(rank, 2)], {"src": 1}, [1, 2]),
                (dist.all_gather_into_tensor, [of(9, 9, 9, 9), of(rank, 2)], {}, [0, 2, 1, 2]),
                (dist.reduce_scatter_tensor, [of(9, 9), of(rank, 1, 2, 3)], {}, [4, 6] if rank else [1, 2]),
                (dist.all_to_all_single, [of(9, 9), of(rank, 2 + rank)], {}, [2 * rank, 2 * rank + 1]),
            ):
                work = call(*given, **named, async_op=async_op)
                result = work.result()[0] if async_op else given[0]
                assert result is given[0] and result.tolist() == wanted, call.__name__
        opts = dist.distributed_c10d.AllgatherOptions()
        opts.asyncOp = False
        assert group.all_gather_single(of(9, 9), of(rank), opts).get_future().wait()[0].tolist() == [0, 1]

    run(2, body)


def test_two_groups_in_different_orders():
    def body(group):
        groups = [group, dist.new_group()][:: 1 - 2 * group.rank()]
        for _ in range(3):
            for each in (group, *(other for other in groups if other is not group)):
                wait_promptly(each)
            tensors = [torch.ones(2), torch.ones(2)]
            for work in [dist.all_reduce(x, group=g, async_op=True) for x, g in zip(tensors, groups, strict=True)]:
                work.wait()
            assert torch.cat(tensors).tolist() == [2] * 4

    run(2, body)


def test_progress_without_wait():
    def body(group):
        other, x, got = 1 - group.rank(), torch.ones(1), torch.zeros(1)
        for begin, changed in ((lambda: dist.all_reduce(x, async_op=True), x), (lambda: dist.irecv(got, other), got)):
            wait_promptly(group)
            works = [begin(), dist.isend(torch.full((1,), 2.0), other, tag=int(changed is x))]
            end = time.monotonic() + 30
            while changed != 2:
                assert time.monotonic() < end
                time.sleep(0.001)
            for work in works:
                work.wait()

    run(2, body)


def test_a_wait_can_be_left_and_the_operation_goes_on():
    def ring(*_):
        raise InterruptedError

    def body(group):
        gate, x = dist.new_group(), torch.ones(1)
        wait_promptly(group)
        if group.rank() == 0:
            work = dist.all_reduce(x, async_op=True)
            signal.signal(signal.SIGALRM, ring)
            with pytest.raises(InterruptedError):
                signal.setitimer(signal.ITIMER_REAL, 0.05)
                work.wait()
            with pytest.raises(pycoll.Timeout):
                work.wait(timedelta(milliseconds=1))
        dist.barrier(gate)
        if group.rank() == 1:
            work = dist.all_reduce(x, async_op=True)
        work.wait()
        assert x == 2

    run(2, body)


def test_threads_send_and_receive_beside_collectives():
    def body(group):
        other, count, got, total = 1 - group.rank(), 300, [], torch.zeros(1)

        def receive():
            for _ in range(count):
                dist.recv(x := torch.zeros(1), other)
                got.append(x.item())

        def send():
            for i in range(count):
                dist.send(torch.full((1,), float(i)), other)

        threads = [threading.Thread(target=each) for each in (receive, send)]
        for thread in threads:
            thread.start()
        for _ in range(count):
            dist.all_reduce(x := torch.ones(1), async_op=True).wait()
            total += x
        for thread in threads:
            thread.join()
        assert got == list(range(count)) and total == 2 * count

    run(2, body)


def test_blocking_messages_keep_their_order_among_others():
    """A blocking receive takes what has come only after those that were posted before it."""

    def body(group):
        if group.rank() == 0:
            for value, tag in ((1, 5), (2, 0), (3, 0), (4, 0), (5, 0)):
                dist.send(torch.tensor([value]), 1, tag=tag)
            dist.barrier()
            return
        got = [torch.zeros(1, dtype=torch.int64) for _ in range(4)]
        early = dist.irecv(got[0], 0)
        dist.barrier()
        dist.recv(got[1], 0)
        with pytest.raises(pycoll.MismatchError, match=r"recv i32\[2\] from rank 0"):
            dist.recv(torch.zeros(2, dtype=torch.int32), 0)
        dist.recv(got[2], 0, tag=5)
        dist.recv(got[3], 0)
        early.wait()
        assert torch.cat(got).tolist() == [2, 3, 1, 5]

    run(2, body)


def test_a_send_that_finds_no_room_holds_up_no_other_thread():
    """The receiver begins only when another thread of the sender has told it to."""
    count, length = 12, 15_000  # Together they are more than a channel holds.
    told = Flags()

    def body(group):
        if group.rank() == 1:
            dist.send(torch.ones(1), 0)
            told.wait(0)  # In the barrier it would buffer the messages.
            dist.barrier()
            for i in range(count):
                dist.recv(x := torch.zeros(length), 0)
                assert (x == i).all()
            return
        sent = []

        def send():
            for i in range(count):
                dist.send(torch.full((length,), float(i)), 1)
                sent.append(i)

        thread = threading.Thread(target=send)
        thread.start()
        until(lambda: len(sent) == 4)
        dist.recv(torch.zeros(1), 1)
        told.set(0)
        dist.barrier()
        thread.join()
        assert len(sent) == count

    run(2, body)


def test_all_reduce_skips_torchs_checks_only_where_nobody_would_notice():
    pytest.importorskip("torch", "2.10")  # The fast path needs torch's C interface of DLPack.

    def body(group):
        x = torch.ones(1)
        with mock.patch.object(dist.distributed_c10d, "_check_single_tensor") as check:
            dist.all_reduce(x)
            assert x == 2 and not check.called
        for owner in (group, type(group)):
            with mock.patch.object(owner, "allreduce") as method:
                dist.all_reduce(x)
                assert x == 2 and method.called

    run(2, body)

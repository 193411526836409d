"""A process group over pycoll, in forks of the test: wrong arguments, torch's own operators, futures, errors."""

import itertools
import os
import signal
import threading
from datetime import timedelta

import pytest
from support.torch_ranks import run
from support.waiting import Flags

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from torch.distributed import distributed_c10d as c10d  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import pycoll  # noqa: E402
from pycoll.torch.collectives import Collectives  # noqa: E402
from pycoll.torch.completion import completions  # noqa: E402

SIZE = 3
F8 = torch.float8_e5m2  # can be moved, not reduced


def ones(count, dtype=torch.float32):
    return torch.ones(count).to(dtype)


def each(count=2, ranks=SIZE):
    return [ones(count) for _ in range(ranks)]


# method, its options, tensors, wrong tensors
CALLS = [
    ("allreduce", c10d.AllreduceOptions, ([ones(2)],), ([ones(2, F8)],)),
    ("allreduce_coalesced", c10d.AllreduceCoalescedOptions, ([ones(2), ones(2, int)],), ([ones(2, F8), ones(2, int)],)),
    ("reduce", c10d.ReduceOptions, ([ones(2)],), ([ones(2), ones(2)],)),
    ("reduce_scatter", c10d.ReduceScatterOptions, ([ones(2)], [each()]), ([ones(2)], [each(ranks=2)])),
    ("reduce_scatter_single", c10d.ReduceScatterOptions, (ones(2), ones(6)), (ones(2), ones(7))),
    ("reduce_scatter_single_coalesced", c10d.ReduceScatterOptions, (each(), each(6)), (each(), [ones(7), *each(6, 2)])),
    ("broadcast", c10d.BroadcastOptions, ([ones(2)],), ([],)),
    ("gather", c10d.GatherOptions, ([each()], [ones(2)]), ([each(3)], [ones(2)])),
    ("scatter", c10d.ScatterOptions, ([ones(2)], [each()]), ([ones(2)], [each(3)])),
    ("allgather", c10d.AllgatherOptions, ([each()], [ones(2)]), ([each()], [ones(3)])),
    ("allgather_coalesced", c10d.AllgatherOptions, ([each(2, 2)] * SIZE, each(2, 2)), ([each(2, 1)] * 3, each(2, 2))),
    ("all_gather_single", c10d.AllgatherOptions, (ones(6), ones(2)), (ones(5), ones(2))),
    ("all_gather_single_coalesced", c10d.AllgatherOptions, (each(6), each()), (each(6, 1), each())),
    ("alltoall", c10d.AllToAllOptions, (each(), each()), ([], [])),
    ("all_to_all_single", c10d.AllToAllOptions, (ones(3), ones(3), [], []), (ones(3), ones(3), [1, 1], [])),
]


def test_a_wrong_argument_on_one_rank():
    """All raise its sentence, where it is found before the core is called too, and are in step afterwards."""
    named = {
        name for name, thing in vars(Collectives).items() if name[0] != "_" and getattr(thing, "__name__", "") == name
    }
    assert named - {"barrier"} == {name for name, *_ in CALLS}

    def body(group):
        for name, kind, right, wrong in CALLS:
            for asynchronous in (False, True):
                opts = kind()
                opts.asyncOp = asynchronous
                try:
                    getattr(group, name)(*(right if group.rank() else wrong), opts).wait()
                except pycoll.InvalidArgument as error:
                    said = str(error)
                else:
                    raise AssertionError(f"{name}: nothing was raised")
                every = [None] * SIZE
                dist.all_gather_object(every, said)
                assert len(set(every)) == 1 and "rank 0" in said, every

    run(SIZE, body)


def test_functional_operators():
    """All that torch's C++ has; what it calls of a group must be there."""

    def body(group):
        rank, name = group.rank(), group.group_name
        mine, total, every = ones(2) * rank, torch.full((2,), 1.0), torch.tensor([0.0, 0, 1, 1])
        calls = {
            "all_reduce": ((mine, "sum", name), total),
            "all_reduce_": ((mine.clone(), "sum", name), total),
            "all_reduce_coalesced": (([mine], "sum", name), [total]),
            "all_reduce_coalesced_": (([mine.clone()], "sum", name), [total]),
            "all_gather_into_tensor": ((mine, 2, name), every),
            "all_gather_into_tensor_coalesced": (([mine], 2, name), [every]),
            "all_gather_into_tensor_out": ((mine, 2, name), every),
            "reduce_scatter_tensor": ((every, "sum", 2, name), total * 2 * rank),
            "reduce_scatter_tensor_out": ((every, "sum", 2, name), total * 2 * rank),
            "reduce_scatter_tensor_coalesced": (([every], "sum", 2, name), [total * 2 * rank]),
            "all_to_all_single": ((mine, [1, 1], [1, 1], name), torch.tensor([0.0, 1])),
            "gather": ((mine, 1, name), every if rank else None),
            "scatter": ((every, 1, name), mine),
            "reduce": ((mine, 1, "sum", name), total if rank else None),
            "broadcast": ((mine, 1, name), total),
            "broadcast_": ((mine.clone(), 1, name), total),
            "batch_p2p_ops": (
                (["isend", "irecv"], [1 - rank] * 2, [0, 0], [mine, ones(2)], name),
                [ones(0), total - mine],
            ),
        }
        out = {"all_gather_into_tensor_out": ones(4), "reduce_scatter_tensor_out": ones(2)}
        schemas = [str(schema) for schema in torch._C._jit_get_all_schemas()]
        known = {
            text.split("(")[0].removeprefix("_c10d_functional::")
            for text in schemas
            if text.startswith("_c10d_functional::")
        }
        for newer in {"batch_p2p_ops", "gather", "scatter", "reduce", "reduce_scatter_tensor_out"} - known:
            del calls[newer]
        assert known - {"_wrap_tensor_autograd", "wait_tensor", "wait_tensors", "isend", "irecv"} == set(calls)
        for operator, (given, wanted) in calls.items():
            named = {"out": out[operator]} if operator in out else {}
            got = getattr(torch.ops._c10d_functional, operator)(*given, **named)
            for result, right in zip(*(y if isinstance(y, list) else [y] for y in (got, wanted)), strict=True):
                torch.ops._c10d_functional.wait_tensor(result)
                assert right is None or torch.equal(result, right), operator

    run(2, body)


def test_a_fork_cannot_wait_for_an_inherited_future():
    forked = Flags()

    def body(group):
        (ended := dist.all_reduce(ones(1), async_op=True).get_future()).wait()
        if group.rank() == 1:
            forked.wait(0)
        future, called = dist.all_reduce(ones(1), async_op=True).get_future(), []
        derived = future.then(called.append)
        if group.rank() == 0:
            if not (child := os.fork()):
                code = 1
                try:
                    for wait in (future.wait, derived.wait, lambda: torch.futures.wait_all([ended, future])):
                        with pytest.raises(pycoll.Error, match="a fork of a rank is not a rank"):
                            wait()
                    code = int(ended.wait()[0] != 2 or len(called))
                finally:
                    os._exit(code)
            assert os.waitpid(child, 0)[1] == 0
            forked.set(0)
        derived.wait()
        assert future.wait()[0] == 2

    run(2, body)


def test_futures_share_a_thread():
    """But where a callback waits for a future that is behind it."""
    count, most = 200, 10
    completions.complete(future := torch.futures.Future())
    future.wait()  # here is the thread, and not in the forks

    def body(group):
        other = 1 - group.rank()
        begun = len(os.listdir("/proc/self/task"))
        futures = [dist.irecv(ones(1), other, tag=tag).get_future() for tag in range(count)]
        assert len(os.listdir("/proc/self/task")) - begun < most
        sums = [one.then(lambda _, next=next: next.wait()[0] + 1) for one, next in itertools.pairwise(futures[:4])]
        for tag in range(count):
            dist.send(ones(1) * tag, other, tag=tag)
        assert [each.wait() for each in sums] == [2, 3, 4]
        assert [future.wait()[0] for future in futures] == list(range(count))

    run(2, body)


def test_a_backward_pass_raises_errors_as_they_are():
    """Though DistributedDataParallel waits in C++."""
    layers = torch.nn.Linear(4, 4), torch.nn.Linear(4, 1)

    def body(group):
        model = DistributedDataParallel(torch.nn.Sequential(*layers), bucket_cap_mb=1e-5)
        model(ones(4)).sum().backward()
        loss = model(ones(4)).sum()
        if group.rank() == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        with pytest.raises(pycoll.PeerFailed, match="rank 1 on host") as raised:
            loss.backward()
        assert raised.value.rank == 1

    run(2, body, killed={1})


def test_a_tensor_given_other_memory():
    """While an operation has the old one, which must not be given back."""
    replaced = Flags()

    def body(group):
        mine = ones(1 << 22)
        if group.rank() == 1:
            replaced.wait(0)
        work = group.communicator.allreduce(mine, wait=False)
        mine.data = ones(1)
        replaced.set(group.rank())
        work.wait()
        work = dist.all_reduce(other := ones(1 << 22), async_op=True)
        other.set_(ones(1))
        work.wait()
        assert mine == other == 1
        feedback = pycoll.Feedback(ones(1 << 22))
        feedback.residual.data = ones(1)
        group.communicator.allreduce(ones(1 << 22), codec=pycoll.TopK(0.1), feedback=feedback)

    run(2, body)


def test_the_profilers_ranges_end_within_the_backward_pass():
    """One that ends after the profiler has stopped is written to memory that is free."""

    def body(group):
        model, complete = DistributedDataParallel(torch.nn.Linear(2, 2)), completions.complete
        late = []

        def complete_late(future, device):
            late.append(future)
            threading.Timer(0.2 * (len(late) == 1), complete, [future, device]).start()  # the range is the first

        completions.complete = complete_late
        with torch.profiler.profile():
            model(ones(2)).sum().backward()
            assert late[0].done()

    run(2, body)


def test_a_wait_for_a_receive_has_the_groups_timeout():
    def body(group):
        gate = dist.new_group()
        if group.rank() == 0:
            c10d._set_pg_timeout(timedelta(seconds=0.2))
            with pytest.raises(pycoll.Timeout):
                dist.irecv(torch.zeros(1), 1).wait()
        dist.barrier(gate)

    run(2, body)


def test_the_work_of_an_operator_raises_its_error():
    def body(group):
        _, work = torch.ops.c10d.broadcast_([ones(1 + group.rank())], group.boxed(), 0, 0)
        with pytest.raises(pycoll.MismatchError):
            dist.Work.unbox(work).wait(timedelta(seconds=30))

    run(2, body)

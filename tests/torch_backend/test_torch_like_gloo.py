"""What programs for Gloo rely on beyond single calls. Each test also runs over Gloo, as the reference."""

import contextlib
import os
import threading
import time
from datetime import timedelta

import pytest

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from support.torch_ranks import run  # noqa: E402
from support.waiting import Flags, until  # noqa: E402
from torch.distributed import _functional_collectives as functional  # noqa: E402
from torch.distributed import distributed_c10d as c10d  # noqa: E402

pytestmark = pytest.mark.parametrize("backend", ["pycoll", "gloo"])


def image():
    return torch.ones(2, 3, 4, 4).to(memory_format=torch.channels_last)


def test_results_arrive_without_a_wait(backend):
    def body(group):
        for mode in (contextlib.nullcontext, torch.inference_mode):
            with mode():
                x, late = image(), image()
                dist.all_reduce(x, async_op=True)
                dist.barrier()
                assert (x == 2).all()
                dist.all_reduce(late, async_op=True)
            until(lambda late=late: (late == 2).all())
        parts, sparse = [torch.zeros(4), torch.zeros(4)], torch.eye(3)[group.rank()].to_sparse()
        dist.all_gather(parts, torch.ones(4), async_op=True)
        dist.all_reduce(sparse, async_op=True)
        dist.barrier()
        assert (sum(parts) == 2).all() and sparse.to_dense().tolist() == [1, 1, 0]

    run(2, body, backend=backend)


def test_a_message_passes_pending_collectives(backend):
    def body(group):
        tensors, message = [torch.ones(2).to_sparse(), torch.ones(1), torch.ones(1 << 18)], torch.zeros(1 << 18)
        if group.rank() == 0:
            dist.recv(message, 1)
        works = [dist.all_reduce(x, async_op=True) for x in tensors]
        if group.rank() == 1:
            dist.send(message.fill_(7), 0)
        for work in works:
            work.wait()
        assert all((x.to_dense() == 2).all() for x in tensors) and (message == 7).all()

    run(2, body, backend=backend)


def test_a_receive_may_stay_posted(backend):
    """Beyond the group's timeout, and when the group is destroyed."""
    kept = []

    def body(group):
        other, got = 1 - group.rank(), torch.zeros(3)
        c10d._set_pg_timeout(timedelta(seconds=0.2))
        assert group._get_backend(got.device).options._timeout == timedelta(seconds=0.2)
        work = dist.irecv(got, other)
        time.sleep(0.5)
        c10d._set_pg_timeout(timedelta(minutes=30))
        dist.send(torch.ones(2), other)
        dist.barrier()
        work.wait()
        assert got.tolist() == [1, 1, 0]
        kept.append(dist.irecv(got, other))
        dist.barrier()

    run(2, body, backend=backend)


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_posted_receive_outlives_its_source(backend, transport, monkeypatch):
    monkeypatch.setenv("PYCOLL_TRANSPORT", transport)

    def body(group):
        posted = dist.irecv(torch.zeros(1), 2) if group.rank() == 0 else None
        dist.barrier()
        if group.rank() == 1:
            dist.recv(x := torch.zeros(1), 0)
            assert x == 1
        elif group.rank() == 0:
            if backend == "pycoll":  # Gloo notices nothing before a wait.
                until(posted.is_completed)
            dist.send(torch.ones(1), 1)
            with pytest.raises(RuntimeError):
                posted.wait()

    run(3, body, backend=backend)


@pytest.mark.parametrize("victim", [0, 1])
def test_a_monitored_barrier_notices_a_death_before_its_timeout(backend, victim):
    passed = Flags()

    def body(group):
        dist.barrier()
        passed.set(group.rank())
        if group.rank() == victim:
            passed.wait(1 - victim)  # Over Gloo, an earlier exit can fail the other's barrier.
            os._exit(0)
        with pytest.raises(RuntimeError, match="monitoredBarrier"):
            group.monitored_barrier(timedelta(hours=1))

    run(2, body, backend=backend)


def test_a_future_is_done_when_its_work_is(backend):
    def body(group):
        for _ in range(50):
            work = dist.all_reduce(torch.ones(1), async_op=True)
            future = work.get_future()
            work.wait()
            assert future.value()[0] == 2

    run(2, body, backend=backend)


def test_wait_tensor_knows_eager_calls_where_that_is_allowed(backend):
    def body(group):
        registered = torch._C._distributed_c10d._get_work_registry_size
        with functional.allow_inflight_collective_as_graph_input_ctx():
            for x in (torch.ones(2), image()):
                dist.all_reduce(x, async_op=True)
                assert registered() == 1
                assert (functional.wait_tensor(x) == 2).all()
                dist.all_reduce(x, async_op=True).wait()
                assert registered() == 0 and (x == 4).all()

    run(2, body, backend=backend)


@pytest.mark.slow
def test_a_traced_graph_runs_its_collectives(backend):
    from torch.fx.experimental.proxy_tensor import make_fx

    def largest(x):
        dist.all_reduce(x := x.clone(), dist.ReduceOp.MAX)
        return x

    def body(group):
        for settings in ({}, {"tracing_mode": "fake"}, {"tracing_mode": "symbolic"}, {"pre_dispatch": True}):
            got = make_fx(largest, **settings)(torch.zeros(2))(torch.full((2,), group.rank() + 1.0))
            dist.barrier()  # The graph has no wait.
            assert got.tolist() == [2, 2], settings
        if hasattr(torch.jit, "trace"):  # It is gone in torch 2.16.
            with pytest.raises(RuntimeError):
                torch.jit.trace(largest, torch.ones(2))

    run(2, body, backend=backend)


def test_a_mode_sees_only_its_own_thread_and_no_copies(backend):
    from torch.utils._python_dispatch import TorchDispatchMode

    seen = []

    class Recorder(TorchDispatchMode):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            seen.append(str(operator))
            return operator(*args, **(kwargs or {}))

    def body(group):
        x = image()
        with Recorder():
            dist.all_reduce(x, async_op=True).wait()
            (thread := threading.Thread(target=dist.all_reduce, args=[x])).start()
            thread.join()
        assert seen == ["c10d.allreduce_.default"] and (x == 4).all()

    import torch._dynamo  # noqa: F401  Else each rank would import it for the mode.

    run(2, body, backend=backend)


@pytest.mark.slow
def test_compiled_ddp_and_calls(backend):
    @torch.compile(backend="eager")
    def twice_the_first(x):
        dist.broadcast(x, 0)
        work = dist.all_reduce(x, async_op=True)
        work.wait()
        return work.get_future().wait()[0] + 0

    def body(group):
        net = torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 1))
        model = torch.compile(torch.nn.parallel.DistributedDataParallel(net), backend="eager")
        for _ in range(3):
            (model(torch.eye(2)).mean() * group.rank()).backward()
        assert net[1].bias.grad == 1.5
        assert twice_the_first(torch.tensor([group.rank() + 1.0])) == 2

    run(2, body, backend=backend)


def test_a_sharded_tensor_without_local_shards_is_on_the_cpu(backend):
    from torch.distributed._shard import sharded_tensor, sharding_spec

    def body(group):
        assert sharded_tensor.ones(sharding_spec.ChunkShardingSpec(0, ["rank:0/cpu"]), 4).device.type == "cpu"
        assert group._get_backend_name() == backend
        dist.barrier()

    run(2, body, backend=backend)

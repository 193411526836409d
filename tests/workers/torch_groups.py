"""What torch does with a group over pycoll beside collectives that it waits for; see test_torch_backend.py."""

import os
import threading
import time
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from support.cases import RANK, SIZE, Cases, raises
from torch.distributed.device_mesh import init_device_mesh
from workers.torch_collectives import ramp, summed

import pycoll

CASES = Cases()
case = CASES.add


@case
def broadcast_of_weights():
    x = ramp(RANK)
    pycoll.broadcast_weights({"x": x}, SIZE - 1, comm=dist.group.WORLD)
    assert torch.equal(x, ramp(SIZE - 1))


@case
def works():
    x = ramp(RANK)
    work = dist.all_reduce(x, async_op=True)
    future = work.get_future().then(lambda done: done.value()[0] * 2)
    assert torch.equal(future.wait(), summed() * 2)
    assert work.is_completed() and work.is_success() and work.exception() is None
    assert torch.equal(work.result()[0], summed())
    # A callback that waits for another operation's future.
    inner = torch.ones(4)

    def nested(done):
        return dist.all_reduce(inner, async_op=True).get_future().wait()[0] + done.value()[0].sum()

    x = torch.ones(2)
    result = dist.all_reduce(x, async_op=True).get_future().then(nested).wait()
    assert torch.equal(result, torch.full((4,), float(SIZE) + 2 * SIZE))
    work = dist.barrier(async_op=True)
    work.wait(timedelta(seconds=20))
    if RANK == 0:  # a timeout of wait() leaves the operation be
        y = torch.zeros(1)
        work = dist.irecv(y, 1)
        raises(RuntimeError, "0.02 s", lambda: work.wait(timedelta(milliseconds=20)))
        assert not work.is_completed() and work.exception() is None
        dist.send(torch.zeros(1), 1)
        assert work.wait() and y == 7
    elif RANK == 1:
        dist.recv(torch.zeros(1), 0)
        dist.send(torch.full((1,), 7.0), 0)


@case
def groups():
    pair = dist.new_group([SIZE - 1, 0])
    if RANK in (0, SIZE - 1):
        x = torch.tensor([float(RANK)])
        dist.all_reduce(x, group=pair)
        assert x.item() == SIZE - 1
        dist.destroy_process_group(pair)
    mine, every = dist.new_subgroups(group_size=1)
    assert len(every) == SIZE and dist.get_world_size(mine) == 1
    part = dist.group.WORLD.split_group([0, 1])
    assert (part is None) == (RANK > 1)
    if part is not None:
        x = torch.ones(1)
        part.allreduce([x]).wait()
        part.broadcast(x, 0).wait()
        assert x.item() == 2 and part.rank() == RANK
        part.shutdown()
    mesh = init_device_mesh("cpu", (SIZE,), mesh_dim_names=("dp",))
    x = torch.ones(1)
    dist.all_reduce(x, group=mesh["dp"].get_group())
    assert x.item() == SIZE
    group = dist.group.WORLD
    assert (group.rank(), group.size(), group.name()) == (RANK, SIZE, "pycoll")
    assert dist.get_backend() == "pycoll"
    gathered = [torch.empty(1)] * SIZE
    group.allgather(gathered, torch.ones(1)).wait()


@case
def functional_collectives():
    group = dist.group.WORLD
    assert torch.equal(functional.all_reduce(ramp(RANK), "sum", group), summed())
    assert torch.equal(functional.all_gather_tensor(ramp(RANK), 0, group), torch.cat([ramp(r) for r in range(SIZE)]))
    x = torch.ones(SIZE * 2)
    assert torch.equal(functional.reduce_scatter_tensor(x, "avg", 0, group), torch.ones(2))
    x = torch.arange(SIZE).float()
    assert torch.equal(functional.all_to_all_single(x, None, None, group), torch.full((SIZE,), float(RANK)))
    out = functional.all_reduce_coalesced([ramp(RANK), ramp(RANK)], "max", group)
    assert all(torch.equal(x, ramp(SIZE - 1)) for x in out)
    assert torch.equal(functional.broadcast(ramp(RANK), 0, group), ramp(0))


@case
def barriers():
    dist.barrier()
    group = dist.group.WORLD
    group.monitored_barrier(timedelta(seconds=20))
    words = "Rank 1 failed to pass" if RANK == 0 else "ranks 1 did not come"
    store = dist.distributed_c10d._get_default_store()
    store.set(f"at the barrier {RANK}", "")
    if RANK < 2:  # Rank 0 begins last but for rank 1, which comes once rank 0 has given up, and is told.
        store.wait(["given up"] if RANK else [f"at the barrier {rank}" for rank in range(SIZE)])
    raises(RuntimeError, words, lambda: group.monitored_barrier(timedelta(seconds=1 if RANK == 0 else 20)))
    if RANK == 0:
        store.set("given up", "")
    group.monitored_barrier(timedelta(seconds=20))


@case
def refusals():
    """Sentences, alike on all ranks where ranks disagree; the group can be used on."""
    raises(RuntimeError, "rank 1 called allreduce f32[4]", lambda: dist.all_reduce(torch.zeros(3 + (RANK == 1))))
    raises(RuntimeError, "2", lambda: dist.all_gather([torch.zeros(2)] * SIZE, torch.zeros(3)))
    raises(ValueError, "wanted", lambda: dist.all_gather_into_tensor(torch.zeros(SIZE * 2 + 1), torch.zeros(2)))
    eights = torch.zeros(SIZE, dtype=torch.float8_e5m2), torch.zeros(1, dtype=torch.float8_e4m3fn)
    said = raises(ValueError, "float8_e5m2[", lambda: dist.group.WORLD.all_gather_single(*eights))
    assert "wanted torch.float8_e4m3fn" in said, said
    x = torch.ones(1)
    dist.all_reduce(x)
    assert x.item() == SIZE


@case
def profiled():
    """Ranges with shapes, from the call until the operation has ended."""
    with torch.profiler.profile(record_shapes=True) as profiler:
        dist.all_reduce(torch.ones(3))
        dist.all_gather([torch.ones(2)] * SIZE, torch.ones(2))
        if RANK == 1:
            receiving = dist.irecv(torch.zeros(4), 0)
            dist.distributed_c10d._get_default_store().set("receiving", "")
            receiving.wait()
        if RANK == 0:
            dist.distributed_c10d._get_default_store().wait(["receiving"])
            time.sleep(0.1)
            dist.send(torch.ones(4), 1)
    ranges = {event.name: event for event in profiler.events() if event.name.startswith("pycoll:")}
    wanted = {"pycoll:all_reduce": [[3]], "pycoll:all_gather": [[2]]} | ({"pycoll:recv": [[4]]} if RANK == 1 else {})
    assert all(ranges[name].input_shapes == shapes and ranges[name].is_async for name, shapes in wanted.items())
    assert RANK != 1 or ranges["pycoll:recv"].cpu_time_total > 0.05e6, ranges


@case
def gradients():
    """DistributedDataParallel, with whatever TORCH_DISTRIBUTED_DEBUG makes of it: over Gloo, DETAIL ends torch 2.13."""
    torch.manual_seed(RANK)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(5, 1))
    model(ramp(RANK)).sum().backward()
    mean = sum(ramp(rank).sum(0) for rank in range(SIZE)) / SIZE
    torch.testing.assert_close(model.module.weight.grad, mean.reshape(1, 5))


@case
def compiled():
    """The functional collectives, and those in place, inside a compiled graph."""
    if os.environ["INIT_METHOD"] != "env://":  # compiling takes seconds, and does not depend on who started the ranks
        return
    group = dist.group.WORLD

    def step(x):
        y = functional.all_gather_tensor(functional.all_reduce(x * 2, "sum", group) + 1, 0, group)
        return functional.reduce_scatter_tensor(y, "avg", 0, group) * 2

    def in_place(x):
        x = x + 1
        dist.all_reduce(x)
        return x

    for function in (step, in_place):
        graph = torch.compile(function, backend="aot_eager", fullgraph=True)
        assert torch.equal(graph(ramp(RANK)), function(ramp(RANK)))


@case
def from_threads():
    """Each thread its own group."""
    groups = [dist.new_group() for _ in range(2)]
    wrong = []

    def work(group):
        for i in range(50):
            x = torch.full((1000,), float(i))
            dist.all_reduce(x, group=group)
            if x[0] != i * SIZE:
                wrong.append(i)

    threads = [threading.Thread(target=work, args=(group,)) for group in groups]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not wrong

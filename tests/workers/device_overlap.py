"""Ranks on a GPU each: a wait holds up the current stream alone, and no thread goes to another rank's GPU."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from cuda_stand_in import cupy_arrays
from cuda_stand_in.arrays import DeviceArray, Event, Stream, call_on
from cuda_stand_in.runtime import calls_of, has_context
from support.cases import RANK, SIZE, Cases
from support.waiting import DEADLINE, until
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn.parallel import DistributedDataParallel

import pycoll.torch
from pycoll.base.threads import start_thread
from pycoll.federated import TorchClients
from pycoll.torch.work import Work

CASES = Cases()


def case(run: Callable[[], None]) -> None:
    @wraps(run)
    def on_own_device() -> None:
        torch.cuda.set_device(RANK)
        run()

    CASES.add(on_own_device)


@contextmanager
def late_peer(late: pycoll.Communicator) -> Iterator[None]:
    """The last rank's GPU begins no operation of `late` until all have left this block. Its host goes on."""
    side, stream, free = late.dup(), Stream(), threading.Event()
    x = DeviceArray(np.zeros(1), RANK, stream)
    late.allreduce(x, wait=False).synchronize()
    if RANK == SIZE - 1:
        stream.call(lambda: free.wait(2 * DEADLINE))
    work = late.allreduce(x, wait=False)
    try:
        yield
    finally:
        side.barrier()
        free.set()
        work.synchronize()


def overlaps(hook: Any, state: Any, late: pycoll.Communicator) -> None:
    net = torch.nn.Linear(4, 1, bias=False).cuda()
    model, futures, get_future = DistributedDataParallel(net), [], Work.get_future
    if hook:
        model.register_comm_hook(state, hook)

    def noted(work: Work) -> Any:
        futures.append(get_future(work))
        return futures[-1]

    class Earlier(torch.autograd.Function):
        """The rest of the backward pass, which autograd comes to after the bucket has started."""

        @staticmethod
        def forward(_: Any, x: torch.Tensor) -> torch.Tensor:
            return x.clone()

        @staticmethod
        def backward(_: Any, gradient: torch.Tensor) -> torch.Tensor:
            try:
                until(futures[0].done)
                until(torch.cuda.current_stream().query)
            finally:
                gate.__exit__(None, None, None)
            return gradient

    x = torch.full((1, 4), RANK + 1.0, device="cuda", requires_grad=True)
    for _ in range(2):  # DDP makes its buckets anew, and the hook moves them.
        model(x).sum().backward()
    net.zero_grad()
    loss = model(Earlier.apply(x) * 2).sum()
    gate = late_peer(late)
    gate.__enter__()
    with mock.patch.object(Work, "get_future", noted):
        loss.backward()
    assert net.weight.grad.tolist() == [[SIZE + 1.0] * 4]


@case
def ddp_leaves_the_backward_pass_its_stream() -> None:
    group = dist.group.WORLD.communicator
    overlaps(None, None, group)
    overlaps(pycoll.torch.allreduce_hook, pycoll.torch.SharedBuckets(), group)
    state = pycoll.torch.state(codec=None)
    overlaps(pycoll.torch.compress_hook, state, state.communicator)


@case
def fsdp_only_enqueues() -> None:
    gradients = []
    for device, spans_machines in (("cpu", False), ("cuda", False), ("cuda", True)):
        torch.manual_seed(0)
        model, mesh = torch.nn.Linear(64, 32).to(device), dist.device_mesh.init_device_mesh(device, (SIZE,))
        fully_shard(model, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
        state = pycoll.torch.compress_fsdp(model)
        (link,) = state._connections.links.values()
        link.spans_machines = spans_machines
        x = (torch.randn(3, 64) + RANK).to(device)
        model(x).square().sum().backward()
        # The mock computes torch's operations at the call, so a late GPU would block them too. Polls show a wait.
        calls = calls_of(lambda model=model, x=x: model(x).square().sum().backward())
        assert spans_machines or "cudaEventQuery" not in calls
        gradients.append(model.weight.grad.to_local().cpu())
        state.close()
    assert all(torch.equal(gradients[0], each) for each in gradients)


@case
def only_the_current_stream_waits() -> None:
    own, (first, second) = dist.group.WORLD.communicator.dup(), (torch.cuda.Stream() for _ in range(2))
    with torch.cuda.stream(first):
        x = torch.ones(5, device="cuda")
        first.synchronize()
    with late_peer(own):
        with torch.cuda.stream(first):
            work = own.allreduce(x, wait=False)
        with torch.cuda.stream(second):
            work.wait()
        until(first.record_event().query)
        assert not second.query()
    with torch.cuda.stream(second):
        assert x.tolist() == [SIZE] * 5


@case
def wait_gives_tensors_back_to_the_allocator() -> None:
    """On another stream than the call's, the allocator is told not to reuse their memory before the operation ends."""
    own, first = dist.group.WORLD.communicator.dup(), torch.cuda.current_stream()
    for stream in (first, torch.cuda.Stream()):
        x, out = torch.ones(5, device="cuda"), torch.zeros(5, device="cuda")
        storage = StorageWeakRef(x.untyped_storage())
        with late_peer(own):
            work = own.allreduce(x, out=out, wait=False)
            del x
            assert not storage.expired()
            with torch.cuda.stream(stream):
                work.wait()
            assert storage.expired()
        with torch.cuda.stream(stream):
            assert out.tolist() == [SIZE] * 5


@case
def a_continuing_call_waits_for_nothing_that_the_caller_enqueues_later() -> None:
    going, stream = pycoll.ContinuingCommunicator(dist.group.WORLD.communicator.dup()), torch.cuda.Stream()
    enqueued, free = threading.Event(), threading.Event()
    with torch.cuda.stream(stream):
        x = torch.ones(5, device="cuda")
        going.allreduce(x, wait=False).synchronize()
        going._thread.submit(enqueued.wait, DEADLINE)
        work = going.allreduce(x, wait=False)
        call_on(stream.cuda_stream, lambda: free.wait(2 * DEADLINE))
        enqueued.set()
        try:
            until(work.done)
        finally:
            free.set()
        assert work.result().tolist() == [SIZE**2] * 5


@case
def cupy_is_asked_for_its_current_stream() -> None:
    own, first, second = dist.group.WORLD.communicator.dup(), cupy_arrays.Stream(), cupy_arrays.Stream()
    x = DeviceArray(np.ones(5), RANK, first)
    with late_peer(own):
        first.use()
        work = own.allreduce(cupy_arrays.ndarray(x), wait=False)
        second.use()
        work.wait()
        assert not second.is_done()
        until(Event(first).is_done)
    assert (x.on(second).get() == SIZE).all()


@case
def every_waiter_follows_the_copies_that_go_back() -> None:
    for _ in range(20):
        x = torch.ones(4, 2, device="cuda")[:, 0]
        work = dist.all_reduce(x, async_op=True)
        until(work.get_future().done)
        work.wait()
        assert x.tolist() == [SIZE] * 4


@case
def threads_have_the_callers_device() -> None:
    devices = []
    start_thread("test", lambda: devices.append(torch.cuda.current_device())).join()
    assert devices == [RANK]


@case
def clients_train_on_the_models_device() -> None:
    results = []
    for model_on, data_on in (("cpu", "cpu"), ("cuda", "cpu"), ("cuda", "cuda")):
        model = torch.nn.Linear(3, 1).to(model_on)
        data = [(torch.eye(3).to(data_on), torch.ones(3, 1).to(data_on))]
        results.append(TorchClients(model, torch.nn.functional.mse_loss, data).train(0, np.zeros(4, np.float32), 0))
        assert {parameter.device.type for parameter in model.parameters()} == {model_on}
    assert results[0].any() and all(np.array_equal(results[0], each) for each in results)


@case
def no_context_on_another_ranks_gpu() -> None:
    assert [has_context(device) for device in range(SIZE)] == [device == RANK for device in range(SIZE)]

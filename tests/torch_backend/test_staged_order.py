"""Asynchronous calls give the results of the same calls in turn, also where the backend copies their tensors."""

import itertools
import time

import pytest

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from support.launch import run_group  # noqa: E402
from support.waiting import Flags  # noqa: E402


def pass_on(x, spare, **_):
    dist.recv(spare, 0) if dist.get_rank() else dist.send(x, 1)


#: Each uses a 4 x 4 tensor, and may use another.
COLLECTIVES = {
    "in place": lambda x, spare, **how: dist.all_reduce(x, **how),
    "transposed": lambda x, spare, **how: dist.all_reduce(x.T, **how),
    "list out": lambda x, spare, **how: dist.all_gather([x[3], x[0]], spare[0], **how),
    "list in": lambda x, spare, **how: dist.reduce_scatter(spare[0], [x[3], x[0]], **how),
    "own input": lambda x, spare, **how: dist.all_to_all_single(x, x, **how),
    "read": lambda x, spare, **how: dist.all_gather_into_tensor(spare.view(-1)[:8], x[0], **how),
}
MESSAGES = {
    "send": pass_on,
    "strided send": lambda x, spare, **_: pass_on(x.T, spare),
    "strided recv": lambda x, spare, **_: dist.send(spare, 0) if dist.get_rank() else dist.recv(x.T, 1),
}


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_pairs_of_calls_on_one_tensor(transport):
    def results(calls, is_async):
        tensors = [torch.arange(16.0).view(4, 4) + 100 * i + 1000 * dist.get_rank() for i in range(3)]
        dist.barrier()
        time.sleep(0.01 * (is_async and dist.get_rank()))
        works = [call(tensors[0], spare, async_op=is_async) for call, spare in zip(calls, tensors[1:], strict=True)]
        for work in reversed(works):
            if isinstance(work, dist.Work):
                work.wait()
        return torch.stack(tensors)

    def body(_):
        later = COLLECTIVES | MESSAGES
        for first, second in itertools.product(COLLECTIVES, later):
            calls = COLLECTIVES[first], later[second]
            assert torch.equal(results(calls, True), results(calls, False)), (first, second)

        x, sparse = torch.ones(4, 4), torch.eye(4).to_sparse()
        time.sleep(0.01 * dist.get_rank())
        for tensor in (x, x.T, x, sparse, sparse):
            dist.all_reduce(tensor, async_op=True)  # Its Work is dropped.
        dist.barrier()
        assert (x == 8).all() and torch.equal(sparse.to_dense(), 4 * torch.eye(4))

    run_group(2, body, transport=transport, backend="pycoll")


def test_calls_that_share_no_written_element_do_not_wait():
    begun = Flags()

    def body(comm):
        x, y = torch.ones(4, 4), torch.ones(4, 4)
        if comm.rank == 1:
            begun.wait(0)
        works = [dist.all_reduce(column, async_op=True) for column in x.T]
        works += [dist.all_gather_into_tensor(torch.empty(8, 4), each, async_op=True) for each in (y, y.T)]
        begun.set(comm.rank)
        for work in works:
            work.wait()
        assert (x == 2).all()

    run_group(2, body, backend="pycoll")

"""Pickled CUDA tensors arrive on the receiver's current device; see test_device_training.py."""

from unittest import mock

import cuda_stand_in
import torch
from cuda_stand_in.runtime import has_context
from support.cases import RANK, Cases, comm

import pycoll
from pycoll import mapreduce
from pycoll.elastic.state_tree import rebuild, take_apart

CASES = Cases()
case = CASES.add


class Wrapper(torch.Tensor):
    """Has no storage, like a DTensor."""

    @classmethod
    def __torch_dispatch__(cls, *_):
        return NotImplemented


class Subclass(torch.Tensor):
    pass


def device():
    return torch.device("cuda", RANK % torch.cuda.device_count())


def numbers():
    torch.cuda.set_device(device())
    return torch.arange(4.0, device=device())


def check(x):
    assert x.device == device() and x.tolist() == [0, 1, 2, 3]
    assert cuda_stand_in.has_gpu() or not has_context(1 - RANK)
    return x


@case
def collectives():
    x = torch.nn.Parameter(numbers())
    wrapper = torch.Tensor._make_wrapper_subclass(Wrapper, (4,), device=device())
    own = x, x, torch.nn.Parameter(torch.ones(1)), [numbers()[:0], numbers().bfloat16()[1::2], wrapper]
    received = [comm.broadcast_object(own), comm.scatter_object([own, own]), *comm.allgather_object(own)]
    for parameter, tied, on_host, others in received + (comm.gather_object(own) or []):
        assert check(parameter) is tied and parameter.requires_grad and on_host.is_cpu
        assert {each.device for each in others} == {device()}


@case
def receiver_without_a_gpu():
    x = numbers()
    with mock.patch("torch.cuda.is_available", return_value=False):
        assert all(each.is_cpu and each.tolist() == x.tolist() for each in comm.allgather_object(x))


@case
def task_pool():
    x = numbers()
    with pycoll.TaskPool(comm.split(0, -RANK)) as pool:  # The master's threads must not fall back to device 0.
        if pool:
            check(pool.submit(check, x).result())


@case
def mapreduce_values():
    def count(key, values):
        return len([check(x) for x in values])

    result = mapreduce.run(range(8), lambda i: [(key, numbers()) for key in range(4)], count, comm=comm)
    assert sum(comm.allgather_object(len(list(result)))) == 4


@case
def state_of_snapshots_and_handovers():
    pickled, _ = take_apart(numbers().as_subclass(Subclass))
    check(rebuild(comm.broadcast_object(pickled), None))


@case
def broadcast_of_weights():
    numbers()
    wanted = torch.arange(6000.0).bfloat16().view(60, 100)
    x = torch.zeros(100, 60, dtype=torch.bfloat16, device=device()).T
    for most in 13000, 200:
        wanted[0, :9] += 1
        if RANK == 0:
            x.copy_(wanted)
        count = torch.tensor(RANK + 1, device=device())
        assert pycoll.broadcast_weights({"x": x, "count": count}, comm=comm) < most
        assert torch.equal(x.cpu(), wanted) and count.item() == 1

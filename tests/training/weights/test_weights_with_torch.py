"""broadcast_weights and init() follow torch: its default group, that group's timeout, and version counters."""

import mmap
import multiprocessing
import threading
from datetime import timedelta

import numpy as np
import pytest

import pycoll
from pycoll import broadcast_weights, loopback
from pycoll.comm import world
from pycoll.runtime.control.sockets import free_port
from pycoll.training.weights.receiver import Receiver

torch = pytest.importorskip("torch")
dist = torch.distributed


def in_processes(count, body):
    def main(number):
        world._world = None
        torch.set_num_threads(1)
        body(number)

    processes = [multiprocessing.get_context("fork").Process(target=main, args=(n,)) for n in range(count)]
    for process in processes:
        process.start()
    for process in processes:
        process.join(60)
        process.kill()
    assert [process.exitcode for process in processes] == [0] * count


def make_world(backend, path, order, number, seconds=40):
    place = {"rank": order.index(number), "world_size": len(order)}
    dist.init_process_group(backend, f"file://{path}", timeout=timedelta(seconds=seconds), **place)


@pytest.mark.parametrize("backend", ["pycoll", "gloo"])
def test_a_world_that_is_made_anew(backend, tmp_path):
    orders = [(0,), (0, 1), (0, 1), (1, 0), (1, 0, 2), (1, 2, 0), (1, 2), (1, 2, 0), (1, 0), (0,)]

    def body(number):
        x, before = torch.zeros(10_000), None
        for step, order in enumerate(orders):
            if number not in order:
                continue
            make_world(backend, tmp_path / str(step), order, number)
            if step == 2 and number == 0:
                assert pycoll.init() is before
            if step % 2 and backend == "pycoll":
                assert pycoll.init().allgather_object(number) == list(order)
            if number == order[0]:
                x[0] = 10 * step + number
            nbytes = broadcast_weights({"x": x})
            assert x[0] == 10 * step + order[0]
            assert step not in (2, 5, 6) or nbytes < x.nbytes
            assert pycoll.init().allgather_object(number) == list(order)
            assert (pycoll.init() is before) == (step == 2)
            if step == 3:
                assert before.allgather_object(number) == [0, 1]
            before = pycoll.init()
            dist.destroy_process_group()
            assert pycoll.init() is before

    in_processes(3, body)


def test_a_world_that_was_made_before_the_group(tmp_path):
    def body(number):
        assert pycoll.init().size == 1
        make_world("gloo", tmp_path / "store", (1, 0), number)
        x = torch.tensor([number])
        broadcast_weights({"x": x})
        assert x == 1

    in_processes(2, body)


def test_groups_of_some_ranks_leave_the_launchers_world(tmp_path, monkeypatch):
    port = free_port()

    def body(number):
        for name, value in {"RANK": number, "WORLD_SIZE": 2, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}.items():
            monkeypatch.setenv(name, str(value))
        comm, x = pycoll.init(), torch.tensor([number])
        make_world("gloo", tmp_path / str(number), (number,), number)
        broadcast_weights({"x": x})
        assert x == 0 and pycoll.init() is comm

    in_processes(2, body)


@pytest.mark.parametrize("backend", ["pycoll", "gloo"])
def test_the_timeout_is_the_groups_unless_one_is_chosen(backend, tmp_path, monkeypatch):
    monkeypatch.delenv("PYCOLL_TIMEOUT", raising=False)

    class Weights(dict):
        def items(self):
            self.timeout = world._world.timeout
            return super().items()

    def body(number):
        weights = Weights(x=torch.zeros(1))
        for seconds, during, after in (7200, 7200, 7200), (50, 50, 300), (9000, 70, 70):
            if during != seconds:
                pycoll.init().timeout = during
            make_world(backend, tmp_path / str(seconds), (0, 1), number, seconds)
            broadcast_weights(weights)
            assert (weights.timeout, pycoll.init().timeout) == (during, after)
            dist.destroy_process_group()

    in_processes(2, body)


def test_sharded_weights_are_to_be_gathered():
    sharded = torch.zeros(1).as_subclass(type("DTensor", (torch.Tensor,), {}))
    freed = torch.zeros(1)
    freed.untyped_storage().resize_(0)
    for x in sharded, freed:
        with pytest.raises(pycoll.InvalidArgument, match="gather the weights first"):
            loopback.run(1, lambda comm, x=x: broadcast_weights({"x": x}, comm=comm))


def test_receivers_that_share_memory_get_patches(monkeypatch):
    shared, trained = np.frombuffer(mmap.mmap(-1, 40_000), np.int32), np.arange(10_000, dtype=np.int32)
    apply, began, turn = Receiver.apply, threading.Barrier(2, timeout=20), threading.Lock()

    def one_after_the_other(*arguments):
        began.wait()  # Both have taken the digests of the old weights.
        with turn:
            apply(*arguments)

    monkeypatch.setattr(Receiver, "apply", one_after_the_other)

    def body(comm):
        for _ in range(2):
            if comm.rank == 0:
                trained[::100] += 1
            nbytes = broadcast_weights({"x": shared if comm.rank else trained}, comm=comm)
        return nbytes

    assert max(loopback.run(3, body, 20)) < 1000
    assert np.array_equal(shared, trained)


def gossip(comm, layer):
    pycoll.gossip.Gossip(pycoll.gossip.Ring(), comm=comm).mix(layer.weight)


def wrapping(wrapper):
    return lambda comm, layer: wrapper(torch.optim.SGD(layer.parameters(), 0.1), layer.named_parameters(), comm=comm)


WRITES = {
    "module": lambda comm, layer: broadcast_weights(layer, comm=comm),
    "state_dict": lambda comm, layer: broadcast_weights(layer.state_dict(), comm=comm),
    "mix": gossip,
    "average": lambda comm, layer: pycoll.gossip.Gossip(pycoll.gossip.Ring(), comm=comm).average(layer.weight),
    "DistributedOptimizer": wrapping(pycoll.DistributedOptimizer),
    "LocalSGD": wrapping(pycoll.LocalSGD),
}


@pytest.mark.parametrize("name", WRITES)
def test_autograd_refuses_a_graph_of_overwritten_weights(name):
    def body(comm):
        layer = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.constant_(layer.weight, comm.rank + 1)
        x = torch.ones(1, 1, requires_grad=True)
        y = layer(x)
        WRITES[name](comm, layer)
        if layer.weight.item() == comm.rank + 1:
            assert torch.autograd.grad(y, x)[0] == y
        else:
            with pytest.raises(RuntimeError, match="modified by an inplace operation"):
                torch.autograd.grad(y, x)
        return layer.weight.item()

    assert loopback.run(2, body, 20)[1] != 2


@pytest.mark.parametrize("name", [*WRITES, "statistics"])
def test_a_graph_stays_valid_if_its_values_do(name):
    """The ranks have other biases and running statistics, on which the gradient does not depend."""

    def body(comm):
        layer = torch.nn.BatchNorm1d(2)
        torch.nn.init.constant_(layer.bias, comm.rank)
        x = torch.tensor([[1.0, 2], [4, comm.rank], [0, 7]], requires_grad=True)
        loss = layer(x)[0].sum()
        [wanted] = torch.autograd.grad(loss, x, retain_graph=True)
        if name == "statistics":
            pycoll.gossip.Gossip(pycoll.gossip.Ring(), comm=comm).average(layer.running_mean)
        else:
            WRITES[name](comm, layer)
        assert torch.equal(torch.autograd.grad(loss, x)[0], wanted)

    loopback.run(4, body, 20)


def test_inference_tensors_have_no_version():
    with torch.inference_mode():
        tensors = [torch.zeros(1), torch.ones(1)]
    loopback.run(2, lambda comm: broadcast_weights({"x": tensors[comm.rank]}, comm=comm), 20)
    assert tensors[1] == 0


def test_averaging_raises_the_version_of_a_dtensor(tmp_path):
    from torch.distributed.tensor import DTensor, Shard

    from pycoll.optim.local.flat import Flat

    def body(number):
        make_world("gloo", tmp_path / "store", (0,), number)
        x = DTensor.from_local(torch.ones(2), dist.device_mesh.init_device_mesh("cpu", (1,)), [Shard(0)])
        flat = Flat([parameter := torch.nn.Parameter(x)])
        version, edits = parameter._version, flat.versions()
        flat.write(torch.zeros(2))
        assert parameter._version > version and flat.versions() == edits

    in_processes(1, body)

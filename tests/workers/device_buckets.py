"""DistributedOptimizer and the DDP hook with CUDA parameters over a network; see test_device_buckets.py."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from cuda_stand_in.arrays import call_on
from support.cases import RANK, Cases, raises
from support.waiting import DEADLINE, until
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_leaves

import pycoll.torch
from pycoll import Communicator, Compression, DistributedOptimizer, Int8, TopK
from pycoll.training.gradients.auto import auto_codec
from pycoll.training.gradients.auto.step_timer import StepTimer
from pycoll.training.gradients.loss_scaling import all_finite

CASES = Cases()
case = CASES.add
WIDTH = 32
MATRIX = 4 * WIDTH * WIDTH  # A bucket of so many bytes holds one matrix.
STOCHASTIC = Int8(rounding="stochastic")


def world() -> Communicator:
    return dist.group.WORLD.communicator


class Training:
    """Three matrices and a vector. hook: under DDP. options: of DistributedOptimizer, or of the hook's state."""

    def __init__(self, device: str, *, hook: bool = False, **options: Any) -> None:
        torch.manual_seed(0)
        self.net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=i == 0) for i in range(3))).to(device)
        self.model, self.device, self.steps = self.net, device, 0
        self.optimizer = torch.optim.SGD(self.net.parameters(), lr=0.1, foreach=False)
        named = list(self.net.named_parameters())
        if hook:
            self.model = DistributedDataParallel(self.net, bucket_cap_mb=MATRIX / 2**20)
            self.owner = pycoll.torch.state(named_parameters=named, **options)
            self.model.register_comm_hook(self.owner, pycoll.torch.compress_hook)
        else:
            self.owner = self.optimizer = DistributedOptimizer(self.optimizer, named, world(), MATRIX, **options)

    def run(self, steps: int, around: Any = None) -> Training:
        for _ in range(steps):
            self.steps += 1
            x = torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(2 * self.steps + RANK)).to(self.device)
            with around or nullcontext():
                self.optimizer.zero_grad()
                self.model(x).square().mean().backward()
                self.optimizer.step()
        return self

    def check_equals(self, other: Training) -> None:
        """Weights and saved states have the same layout and the same bits."""
        (ours, layout), (theirs, wanted) = (
            tree_flatten([dict(each.net.state_dict()), dict(each.owner.state_dict())]) for each in (self, other)
        )
        assert layout == wanted
        for x, y in zip(ours, theirs, strict=True):
            assert torch.equal(x.cpu(), y.cpu()) if torch.is_tensor(x) else x == y, (x, y)


class Crossings(TorchDispatchMode):
    """Lists torch's operations that move data between host and device, or whose result's size the host must read.

    The mock computes all operations on the host, so the calls of its runtime cannot tell these from the others.
    """

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operation(*args, **(kwargs or {}))
        given = [x for x in tree_leaves((args, kwargs)) if torch.is_tensor(x)]
        made = [x for x in tree_leaves(result) if x is not None]
        are_cuda = {getattr(x, "is_cuda", False) for x in (*(x for x in given if x.is_cuda or x.dim()), *made)}
        if len(are_cuda) == 2 or (True in are_cuda and torch.Tag.dynamic_output_shape in operation.tags):
            self.found.append(str(operation))
        return result


@contextmanager
def held(stream: Any) -> Iterator[None]:
    """What the stream is given in this block runs after it."""
    free = threading.Event()
    call_on(stream.cuda_stream, lambda: free.wait(2 * DEADLINE))
    try:
        yield
    finally:
        free.set()


@case
def steps_move_nothing_but_payloads_and_give_the_cpus_bits() -> None:
    for options in (
        {"error_reset": True},
        {"error_reset": True, "codec": TopK(0.02, exact=True)},
        {"codec": Compression(TopK(0.05, exact=True), momentum=0.5)},
        {"codec": STOCHASTIC},
        {"codec": STOCHASTIC, "hook": True},
    ):
        crossings = Crossings()
        on_device, on_cpu = Training("cuda", **options).run(2).run(2, crossings), Training("cpu", **options).run(4)
        assert not crossings.found, (options, crossings.found)
        on_device.check_equals(on_cpu)
        residuals = on_device.owner._reducer.store.tensors() if "hook" in options else on_device.owner.residuals()
        assert residuals and all(each.is_cuda for each in residuals)


@case
def error_reset_notices_a_load_without_the_host() -> None:
    runs, crossings = [Training(device, error_reset=True).run(2) for device in ("cpu", "cuda")], Crossings()
    for each in runs:
        each.net[0].weight.data.neg_()
        each.net[1].weight.data.mul_(1.01)  # This edit is too small for a load.
        each.run(2, crossings)
    assert not crossings.found
    runs[0].check_equals(runs[1])


class Kernels(TorchDispatchMode):
    """A foreach operation counts once."""

    count = 0

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.count += operation.namespace == "aten" and not (operation.is_view or "empty" in operation.__name__)
        return operation(*args, **(kwargs or {}))


@case
def error_reset_takes_no_more_kernels_for_more_tensors() -> None:
    def of_a_step(layers: int, dtype: torch.dtype) -> int:
        net = nn.Sequential(*(nn.Linear(8, 8, dtype=dtype) for _ in range(layers))).cuda()
        inner = torch.optim.SGD(net.parameters(), lr=0.1, foreach=True)
        optimizer = DistributedOptimizer(inner, None, world(), error_reset=True)
        for parameter in net.parameters():
            parameter.grad = torch.ones_like(parameter)
        for _ in range(3):
            with Kernels() as kernels:
                optimizer.step()
        optimizer.close()
        return kernels.count

    for dtype in (torch.float32, torch.bfloat16):
        assert of_a_step(2, dtype) == of_a_step(12, dtype) < 60


@case
def error_reset_gives_the_cpus_bits_with_mixed_types_and_strides() -> None:
    def trained(device: str, codec: str | None) -> list[torch.Tensor]:
        draw = partial(torch.randn, generator=torch.Generator().manual_seed(0))
        filters = draw(8, 4, 3, 3).to(memory_format=torch.channels_last)
        first = [filters, draw(9, 7).bfloat16(), draw(()), draw(0, 3), draw(30, 20).relu(), draw(6, 5).T]
        weights = [nn.Parameter(each.to(device)) for each in first]
        inner = torch.optim.SGD(weights, lr=0.125, foreach=False)
        optimizer = DistributedOptimizer(inner, None, world(), codec=codec, error_reset=True)
        for step in range(7):
            for each, start in zip(weights, first, strict=True):
                each.grad = (draw(start.shape) * (start != 0) * (RANK + 1)).to(each)
            optimizer.step()
            if step == 3:  # These are loads.
                weights[0].data.neg_(), weights[1].data.neg_()
        optimizer.close()
        return [each.detach().cpu() for each in (*weights, *optimizer.residuals())]

    for codec in (None, "sign"):
        assert all(map(torch.equal, trained("cuda", codec), trained("cpu", codec), strict=True))


@case
def overflows_are_read_at_once() -> None:
    for last in (1.0, torch.inf):
        means = [torch.full((3,), value, device="cuda") for value in (1.0, 1.0, last)]
        with Crossings() as crossings:
            assert all_finite(means) == (last == 1)
        assert len(crossings.found) == 1


@case
def auto_moves_nothing_between_its_decisions() -> None:
    for hook, choice in ((False, auto_codec.CHOICES[4]), (True, auto_codec.CHOICES[2])):
        crossings, options = Crossings(), {"codec": "auto"} | ({} if hook else {"error_reset": True})
        with mock.patch.object(auto_codec, "choose", return_value=choice) as choose:
            on_cpu = Training("cpu", hook=hook, **options).run(7)
            Training("cuda", hook=hook, **options).run(5).run(2, crossings).check_equals(on_cpu)
        assert not crossings.found
        assert all(0 <= seconds < torch.inf for seconds in choose.call_args.args[1][:4])


@case
def auto_times_the_device_and_not_the_launches() -> None:
    timer, gradient = StepTimer(), torch.ones(1, device="cuda")
    with held(torch.cuda.current_stream()):
        note_end = timer.note_bucket(gradient, 1)
        torch.cuda._sleep(50_000_000)
        note_end()
        timer.end_step()
    assert timer.steps()[0].buckets[0].seconds >= 0.049  # The mock sleeps for at least 50 ms, whatever the load.


def check_overlap(training: Training) -> None:
    """Rank 1's GPU holds back the first compressed bucket until the second has arrived on both ranks."""
    allreduce, works, side = Communicator.allreduce, [], torch.cuda.Stream()
    gate = held(side) if RANK == 1 else nullcontext()

    def watched(comm: Communicator, x: Any, *args: Any, **options: Any) -> Any:
        if not options.get("codec") or len(works) == 2:
            return allreduce(comm, x, *args, **options)
        if not works:
            side.wait_stream(torch.cuda.current_stream())
            gate.__enter__()
            with torch.cuda.stream(side):
                works.append(allreduce(comm, x, *args, **options))
            return works[0]
        try:
            works.append(allreduce(comm, x, *args, **options))
            until(works[1].done)
            assert not works[0].done()
            world().barrier()
        finally:
            gate.__exit__(None, None, None)
        return works[1]

    with mock.patch.object(Communicator, "allreduce", watched):
        training.run(1)
    assert len(works) == 2


@case
def a_bucket_is_encoded_while_another_travels() -> None:
    for options in ({"codec": Int8()}, {"codec": TopK(0.05, exact=True)}, {"codec": Int8(), "hook": True}):
        training = Training("cuda", **options).run(2)
        check_overlap(training)
        training.check_equals(Training("cpu", **options).run(3))


@case
def only_gpu_buckets_that_cannot_be_repeated_get_a_second_communicator() -> None:
    counts = []
    for device, on_failure, wanted in (("cuda", "raise", 2), ("cpu", "raise", 1), ("cuda", "continue", 1)):
        training = Training(device, codec=Int8(), on_failure=on_failure)
        before = training.owner.stats()["operations"]
        with mock.patch.object(Communicator, "allreduce", noting(used := set())):
            training.run(1)
        counts.append(training.owner.stats()["operations"] - before)
        training.owner.close()
        assert len(used) == wanted and all(comm.closed for comm in used)
    assert counts[0] == counts[1]


def noting(used: set[Communicator]) -> Any:
    allreduce = Communicator.allreduce

    def noted(comm: Communicator, *args: Any, **options: Any) -> Any:
        if options.get("codec"):
            used.add(comm)
        return allreduce(comm, *args, **options)

    return noted


@case
def a_differing_call_raises_although_the_second_communicator_waits() -> None:
    training = Training("cuda", codec=Int8()).run(1)
    other = [torch.ones(1, device="cuda")]
    raises(pycoll.MismatchError, "broadcast", lambda: training.owner.broadcast(other) if RANK else training.run(1))
    training.owner.close()

"""The kernels of "lowrank" on a GPU: the bits that ranks must agree on, and the launches of a step."""

from functools import partial
from itertools import accumulate
from unittest.mock import patch

import cuda_stand_in
import numpy as np
import torch
from cuda_stand_in import runtime
from support.cases import Cases, comm
from support.links import pretend_rate
from support.low_rank import bases_of, rounded_long
from torch.utils._python_dispatch import TorchDispatchMode

import pycoll
from pycoll.codec.factored_bucket import FIRST_RULE, FactorPlan
from pycoll.codec.host_products import HostProducts
from pycoll.codec.matrices import put_product
from pycoll.training.gradients.auto import auto_codec
from pycoll.training.gradients.auto.step_timer import StepTimer
from pycoll.training.gradients.feedback_rule import encoding_for

CASES = Cases()
case = CASES.add
ON_GPU = (lambda x: torch.from_numpy(x).cuda(), lambda x: x.cpu().numpy())


def numbers(seed, *shape):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


@case
def the_factors_of_the_last_product_have_the_bits_of_the_cpu():
    shorts = [numbers(0, 35, 300), numbers(1, 2, 64) * 1e-6, *(numbers(i, 1, 8) for i in range(32))]
    assert all(map(np.array_equal, bases_of(shorts, *ON_GPU), bases_of(shorts), strict=True))
    mean = numbers(2, 7, 700) * np.logspace(-30, 30, 700, dtype=np.float32)
    assert np.array_equal(rounded_long(mean, *ON_GPU), rounded_long(mean))


@case
def the_products_are_those_of_the_cpu():
    """Operands are small integers, so no product rounds. The shapes have partial tiles, and some sums are split."""
    rng = np.random.default_rng(0)
    sizes = [(70, 33, 5), (9, 1100, 9), (1030, 3, 2), (66, 67, 65)]
    *firsts, count = accumulate((rows * columns for rows, columns, _ in sizes), initial=0)
    plan = FactorPlan([(*size, first) for size, first in zip(sizes, firsts, strict=True)], count, FIRST_RULE, 0, 0, 2)

    def integers(*shape, dtype=torch.float32):
        return torch.from_numpy(rng.integers(-3, 4, shape)).to(dtype)

    for dtype, kept in (torch.float32, torch.float32), (torch.bfloat16, None), (torch.float16, torch.bfloat16):
        gradients = [integers(rows, columns, dtype=dtype) for rows, columns, _ in sizes]
        guesses = [integers(layout.rank, layout.length) for layout in plan.layouts]
        residual = kept and integers(count, dtype=kept)
        bases, means, corrections = map(integers, (plan.short_count, plan.long_count, plan.long_count))
        results = []
        for device, products in ("cpu", HostProducts(plan.layouts)), ("cuda", plan.kernels):
            move = partial(torch.Tensor.to, device=device, copy=True)
            x, rest, work = list(map(move, gradients)), kept and move(residual), move(torch.ones(plan.work_count))
            short, long = move(torch.zeros_like(bases)), move(torch.zeros_like(means))
            products.multiply_short(work, x, rest, list(map(move, guesses)), short)
            products.multiply_long(work, x, rest, move(bases), long)
            products.multiply_results(work, x, rest, move(bases), move(means), move(corrections), 2)
            results.append([each.cpu() for each in (short, long, *x, rest) if each is not None])
        assert all(map(torch.equal, *results, strict=True)), dtype


@case
def the_last_product_is_exact_with_factors_of_any_size():
    """Ranks with different GPUs agree only if tensor cores lose nothing of the longest sums of eight-bit factors."""
    rows, columns, rank = 256, 256, 256
    plan, rng = FactorPlan([(rows, columns, rank, 0)], rows * columns, FIRST_RULE, 0, 0, 2), np.random.default_rng(1)
    basis, mean = (rng.integers(200, 256, (rank, 256)) * 2.0 ** rng.integers(-40, 40, 256) for _ in range(2))
    bases = torch.tensor(np.append(basis, 0), dtype=torch.float32).cuda()
    means, out = torch.tensor(mean, dtype=torch.float32).cuda(), torch.empty(rows, columns).cuda()
    plan.kernels.multiply_results(torch.ones(plan.work_count).cuda(), [out], None, bases, means, means, 1)
    assert np.array_equal(out.cpu().double().numpy(), mean.T @ basis)


def put_product_as_on_a_gpu(x, rows, a, b, adds):
    a, b = (((each.view(torch.int32) + 0x1000) & ~0x1FFF).view(torch.float32) for each in (a, b))
    put_product(x, rows, a, b, adds=adds)


@case
@patch("pycoll.codec.host_products.put_product", put_product_as_on_a_gpu)
def means_and_residuals_are_near_those_of_the_cpu():
    def gradients(step, dtype):
        """All ranks have the same. Means of unequal steps would turn last bits into other roundings much sooner."""
        table = numbers(step, 300, 64) * (np.arange(300)[:, None] % 5 == step)
        uneven = numbers(step, 64, 130) * np.where(np.arange(64)[:, None] == 3, 100, 1).astype(np.float32)
        return [torch.from_numpy(x).to(dtype) for x in (table, uneven, uneven.T.copy() * (step != 1))]

    for dtype, kept in (torch.float32, "fp32"), (torch.float16, "bf16"):
        results = []
        for device in "cpu", "cuda":
            compression = pycoll.Compression("lowrank:0.5")
            feedback = pycoll.Feedback([x.to(device) for x in gradients(0, dtype)], dtype=kept)
            for step in range(3):
                means = comm.allreduce(
                    [x.to(device) for x in gradients(step, dtype)], "avg", **encoding_for(compression, feedback, step)
                )
            results.append([x.cpu().float() for x in (*means, feedback.residual)])
        # A last bit of a sum can change how an element is rounded to three bits.
        assert all((x - y).norm() < 0.1 * x.norm() for x, y in zip(*results, strict=True)), dtype


class TorchKernels(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        assert function.overloadpacket.__name__ not in ("_local_scalar_dense", "nonzero"), "the host waits"
        self.count += not (function.is_view or "empty" in function.name())
        return function(*args, **(kwargs or {}))


@case
def a_bucket_takes_the_same_kernels_for_any_number_of_matrices():
    if cuda_stand_in.has_gpu():
        return  # Only the mock counts launches.
    for sides in [64], [128, 64, 96]:
        given = [torch.randn(side, side).cuda() for side in sides]
        feedback, before = pycoll.Feedback(given), runtime.launches()
        with TorchKernels() as kernels:
            pycoll.PowerSGD(bits=0.5).allreduce(Alone(), given, given, feedback, True, op="avg")
        assert (runtime.launches() - before, kernels.count) == (22, 1)


class Alone:
    """A communicator whose all-reduces do nothing."""

    rank, size = 0, 1

    def allreduce(self, x, **options):
        return self

    def wait(self, timeout):
        pass


@case
def auto_has_a_residual_on_the_gpu_only_while_it_compresses():
    net = torch.nn.Sequential(*(torch.nn.Linear(96, 96) for _ in range(2))).cuda()
    optimizer = pycoll.DistributedOptimizer(
        torch.optim.SGD(net.parameters(), 0.01), net.named_parameters(), codec="auto"
    )

    def train(rate):
        with pretend_rate(rate):
            for _ in range(20):
                optimizer.zero_grad()
                net(torch.randn(2, 96).cuda()).sum().backward()
                optimizer.step()
        return optimizer.state_dict()["pycoll"]["auto"]["codec"], {each.device.type for each in optimizer.residuals()}

    assert {each.device.type for each in optimizer.residuals()} == {"cpu"}
    assert train(3e3) == ("elias:2", {"cuda"}) and any(each.any() for each in optimizer.residuals())
    assert train(3e12) == ("none", {"cpu"})
    optimizer.close()


@case
def the_probe_counts_the_time_of_the_gpu_and_of_its_host():
    codecs = {"none": None, "int8": pycoll.Int8()}
    link = auto_codec.probe(comm, auto_codec.Workload([20_000] * 3, torch.zeros(1).cuda()), codecs, None, 0)
    assert link.processor["none"] == 0 < link.processor["int8"] <= link.seconds["int8"]
    assert comm.allgather_object(link) == [link] * comm.size


class WithoutCumulativeSums(TorchDispatchMode):
    """Before 2.6, torch has no deterministic one of floats on a GPU."""

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        assert "cumsum" not in function.name()
        return function(*args, **(kwargs or {}))


@case
def auto_measures_with_what_the_oldest_torch_has():
    timer, like = StepTimer(), torch.zeros(1).cuda()
    with patch.object(torch, "Event", None), WithoutCumulativeSums():
        link = auto_codec.probe(
            comm, auto_codec.Workload([20_000], like), {"none": None, "int8": pycoll.Int8()}, None, 0
        )
        timer.note_bucket(like, 1)()
        timer.end_step()
    assert link.processor["int8"] > 0 and len(timer.steps()) == 1

"""Tensors without plain storage never reach the core; element types without arithmetic are moved."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")
import pycoll  # noqa: E402
from pycoll.torch.order import CallOrder  # noqa: E402
from pycoll.torch.staging import Staging  # noqa: E402


class Wrapper(torch.Tensor):
    @classmethod
    def __torch_dispatch__(cls, *_):
        raise NotImplementedError


def freed():
    view = torch.ones(8)[4:]
    view.untyped_storage().resize_(0)
    return view


without_storage = pytest.mark.parametrize(
    ("words", "make"),
    [
        ("Wrapper without memory", lambda: torch.Tensor._make_wrapper_subclass(Wrapper, (4,))),
        ("storage was freed", freed),
        ("on meta", lambda: torch.ones(4, device="meta")),
        ("sparse", lambda: torch.eye(2).to_sparse_csr()),
    ],
)


@without_storage
def test_is_refused(words, make):
    def body(comm):
        for operation in (comm.allreduce, comm.broadcast):
            with pytest.raises(pycoll.InvalidArgument, match=words):
                operation(make())

    pycoll.loopback.run(2, body, timeout=30)


@without_storage
def test_is_refused_before_python_reads_it(words, make):
    def body(comm):
        continuing, good = pycoll.ContinuingCommunicator(comm.dup()), torch.ones(4)
        for call in (
            lambda x: comm.allreduce(x, codec=pycoll.PowerSGD()),
            lambda x: comm.allreduce(good, out=x, codec=pycoll.PowerSGD()),
            continuing.allreduce,
            lambda x: continuing.allreduce(good, out=x),
            lambda x: pycoll.codec.encode(x, "int8"),
            lambda x: pycoll.codec.encode(good, "int8", residual=x),
            pycoll.codec.decode,
            lambda x: Staging("gather", CallOrder(comm)).read_all([good, x]),
            lambda x: Staging("gather", CallOrder(comm)).write_all([x, good]),
        ):
            with pytest.raises(pycoll.InvalidArgument, match=words):
                call(make())
        continuing.close()

    pycoll.loopback.run(2, body, timeout=30)


@pytest.mark.parametrize("use", [Staging.read, Staging.write, Staging.update])
def test_the_backend_copies_no_freed_tensor(use):
    strided = torch.ones(8)[::2]
    strided.untyped_storage().resize_(0)
    with pytest.raises(pycoll.InvalidArgument, match="broadcast: got a tensor whose storage was freed"):
        use(Staging("broadcast", CallOrder(None)), strided)


@pytest.mark.parametrize("kind", ["DistributedOptimizer", "ShardedOptimizer", "DiLoCo"])
def test_frozen_float8_is_broadcast(kind):
    def body(comm):
        model = torch.nn.Linear(4, 4)
        model.frozen = torch.nn.Parameter(torch.full((4,), comm.rank + 1.0).to(torch.float8_e4m3fn), False)
        optimizer = getattr(pycoll, kind)(torch.optim.SGD(model.parameters()), model.named_parameters(), comm)
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        optimizer.close()
        return model.frozen.float().tolist()

    assert pycoll.loopback.run(2, body, timeout=30) == [[1.0] * 4] * 2


def shrunk():
    tensor = torch.ones(8)
    tensor.untyped_storage().resize_(16)
    return tensor


def read_only(array):
    array.flags.writeable = False
    return array


@pytest.mark.parametrize(
    ("words", "make"),
    [
        ("storage was freed", shrunk),
        ("negated", lambda: torch.ones(4)._neg_view()),
        ("conjugated", lambda: torch.ones(4, dtype=torch.complex64).conj()),
        ("requires grad", lambda: torch.nn.Parameter(torch.ones(4))),
        ("non-contiguous", lambda: torch.ones(4, 4).t()),
        ("non-contiguous", lambda: torch.ones(1).expand(4)),
        ("uint4", lambda: torch.empty(4, dtype=torch.uint4)),
        ("without memory", lambda: torch._efficientzerotensor(4)),
        ("non-contiguous", lambda: np.ones((4, 4), "f").T),
        ("read-only", lambda: read_only(np.ones(4, "f"))),
        ("big-endian", lambda: np.ones(4, ">f")),
    ],
)
def test_is_refused_after_a_right_array_of_its_kind(words, make):
    """What has been learned of a class or an element type lets no wrong array through."""

    def body(comm):
        for right in (torch.ones(4), np.ones(4, "f")):
            comm.allreduce(right)
        with pytest.raises(pycoll.InvalidArgument, match=words):
            comm.allreduce(make())

    pycoll.loopback.run(2, body, timeout=30)


def test_more_descriptors_than_are_remembered():
    def body(comm):
        for dtype in ("f4", "i2", "f8") * 20:
            x = np.ones((2, 3), np.dtype(dtype, copy=True))
            assert comm.allreduce(comm.allreduce(x)).tolist() == [[4] * 3] * 2

    pycoll.loopback.run(2, body, timeout=30)

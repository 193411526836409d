"""Tensors without plain storage never reach the core; element types without arithmetic are moved."""

import pytest

torch = pytest.importorskip("torch")
import pycoll  # noqa: E402


class Wrapper(torch.Tensor):
    @classmethod
    def __torch_dispatch__(cls, *_):
        raise NotImplementedError


def freed():
    view = torch.ones(8)[4:]
    view.untyped_storage().resize_(0)
    return view


@pytest.mark.parametrize(
    ("words", "make"),
    [
        ("Wrapper without memory", lambda: torch.Tensor._make_wrapper_subclass(Wrapper, (4,))),
        ("storage was freed", freed),
        ("on meta", lambda: torch.ones(4, device="meta")),
        ("sparse", lambda: torch.eye(2).to_sparse_csr()),
    ],
)
def test_is_refused(words, make):
    def body(comm):
        for operation in (comm.allreduce, comm.broadcast):
            with pytest.raises(pycoll.InvalidArgument, match=words):
                operation(make())

    pycoll.loopback.run(2, body, timeout=30)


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

"""An optimizer's broadcast tells autograd of the tensors that it has changed."""

import pytest

torch = pytest.importorskip("torch")

from pycoll import loopback  # noqa: E402
from pycoll.optim.broadcast import broadcast_tensors  # noqa: E402


def test_a_pending_backward_pass_raises_where_its_weights_were_overwritten():
    def body(comm):
        weights = torch.full((4,), comm.rank + 1.0, requires_grad=True)
        loss = weights.square().sum()
        broadcast_tensors(comm, [weights], 0)
        assert weights.tolist() == [1] * 4
        if comm.rank == 0:
            loss.backward()
        else:
            with pytest.raises(RuntimeError, match="modified by an inplace operation"):
                loss.backward()

    loopback.run(2, body)

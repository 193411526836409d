"""A batch_isend_irecv under "cuda:nccl,cpu:pycoll" reaches NCCL as one batch. A mock has NCCL's place, for the CPU."""

from unittest import mock

import pytest

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from support.launch import run_group  # noqa: E402
from torch.distributed import batch_isend_irecv  # noqa: E402

from pycoll.torch.backend import RoutedGroup  # noqa: E402

BATCH = ["_start_coalescing", "recv", "send", "send", "_end_coalescing"]


def test_the_other_backend_gets_whole_batches():
    def body(comm):
        other, x = mock.Mock(), torch.ones(4)
        group = RoutedGroup(dist.HashStore(), dist.group.WORLD, {"cpu": other})
        dist.distributed_c10d._world.pg_group_ranks[group] = {0: 0, 1: 1}
        messages = [dist.P2POp(call, x, 1 - comm.rank, group) for call in (dist.irecv, dist.isend, dist.isend)]

        def calls():
            names = [name for name, *_ in other.method_calls if name != "_get_backend"]
            other.reset_mock(side_effect=True)
            return names

        for _ in range(2):
            assert batch_isend_irecv(messages) == [other._end_coalescing.return_value] and calls() == BATCH
        if torch.__version__ < "2.16":  # Later releases open the batch themselves.
            other.send.side_effect = ValueError
            with pytest.raises(ValueError):
                batch_isend_irecv(messages)
            assert calls() == ["_start_coalescing", "recv", "send", "_end_coalescing"]
            with dist._coalescing_manager(group, x.device, async_ops=True):
                batch_isend_irecv(messages)
            assert calls() == BATCH
        assert dist.isend(x, 1 - comm.rank, group) is other.send.return_value and calls() == ["send"]
        other._get_backend.return_value.supports_coalescing = False
        assert len(batch_isend_irecv(messages)) == 3 and calls() == BATCH[1:-1]

    run_group(2, body, backend="pycoll")

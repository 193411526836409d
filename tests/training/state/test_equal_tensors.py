"""Which tensors a broadcast of a model sends. test_auto_on_a_link.py counts them on a real link."""

from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from pycoll import loopback  # noqa: E402
from pycoll.training.state import equal_tensors  # noqa: E402
from pycoll.training.state.equal_tensors import EqualTensors  # noqa: E402


@pytest.mark.parametrize("dtype", [torch.bool, torch.bfloat16, torch.int64, torch.complex64], ids=str)
def test_values_count_and_strides_do_not(dtype):
    def run(comm):
        x, sent = (torch.arange(90_000) % 7).view(300, 300).to(dtype), []
        last, swapped = x.clone(), x.flip(0) if comm.rank else x.clone()
        last[-1, -1] = comm.rank
        tensors = {"same": x.T.contiguous().T if comm.rank else x, "last": last, "swapped": swapped, "short": x[0, :9]}
        EqualTensors().broadcast(comm, list(tensors.values()), sent.extend)
        assert [name for name, each in tensors.items() if id(each) in map(id, sent)] == ["last", "swapped", "short"]

    loopback.run(2, run, timeout=60)


@pytest.mark.parametrize(("sending", "sends", "digests"), [(1, 40, 3), (100, 1, 40)], ids=["fast link", "slow link"])
def test_it_compares_only_where_that_is_faster(sending, sends, digests, monkeypatch):
    x, sent, hashed, equal = torch.empty(40 << 20, dtype=torch.uint8), [], [], EqualTensors()
    clock = SimpleNamespace(perf_counter=lambda: sending * sum(sent) + sum(hashed))
    monkeypatch.setattr(equal_tensors, "time", clock)
    monkeypatch.setattr(equal_tensors, "digest_of", lambda tensor: hashed.append(len(tensor)) or 0)
    for _ in range(40):
        equal.broadcast(SimpleNamespace(allreduce=lambda x, op: x), [x], lambda some: sent.extend(map(len, some)))
    assert (sent.count(len(x)), hashed.count(len(x))) == (sends, digests)

"""A part that needs a newer torch says so."""

import pytest

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402

import pycoll  # noqa: E402
import pycoll.torch  # noqa: E402
from pycoll.optim.local.shards import clip_sharded_  # noqa: E402
from pycoll.runtime.bootstrap.store_rendezvous import StoreRendezvous  # noqa: E402


def test_the_backend(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "2.7.1+cpu")
    with pytest.raises(pycoll.Error, match=r"backend needs torch 2\.8 or newer, got 2\.7\.1"):
        dist.Backend._plugins["PYCOLL"].creator_fn(None, None)


def test_a_store_without_check(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "2.1.2")
    with pytest.raises(pycoll.Error, match=r"store needs torch 2\.3"):
        StoreRendezvous(object(), 0, 2, 1.0)


def test_clipping_a_sharded_model(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "2.5.1")
    with pytest.raises(pycoll.Error, match=r"clipping by an optimizer needs torch 2\.6"):
        clip_sharded_([], 1.0, 2.0, False)


@pytest.mark.parametrize(
    ("kind", "clips", "version", "wanted"),
    [
        ("ShardedOptimizer", False, "2.1.2", "2.5"),
        ("ShardedOptimizer", False, "2.10.0a0+git1", None),
        ("DistributedOptimizer", True, "2.5.1", "2.6"),
        ("DistributedOptimizer", False, "2.2.2", "2.3"),
        ("DistributedOptimizer", False, "2.3.0", None),
        ("DiLoCo", False, "2.1.2", None),
    ],
)
def test_optimizers(monkeypatch, kind, clips, version, wanted):
    def body(comm):
        more = {"codec": pycoll.Compression("int8", clip_norm=1.0)} if clips else {}
        getattr(pycoll, kind)(plain, comm=comm, **more).close()

    plain = torch.optim.SGD(torch.nn.Linear(2, 2).parameters(), lr=0.1)
    monkeypatch.setattr(torch, "__version__", version)
    if wanted is None:
        pycoll.loopback.run(1, body, timeout=30)
    else:
        with pytest.raises(pycoll.Error, match=f"needs torch {wanted} or newer, got {version}"):
            pycoll.loopback.run(1, body, timeout=30)

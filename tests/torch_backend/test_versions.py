"""In Gloo's place, calls increment the version counters that Gloo's do. Under its own name, pycoll increments none."""

import contextlib
import os

import pytest

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from support.torch_ranks import run  # noqa: E402
from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402

import _pycoll_startup.torch  # noqa: E402


class Passing(TorchDispatchMode):
    @classmethod
    def _should_skip_dynamo(cls):  # Dynamo takes seconds to import.
        return False

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        return operator(*args, **(kwargs or {}))


def calls(group):
    """Each with the names of the tensors whose versions it increments. `whole` is as long as two others."""
    is_root = group.rank() == 0
    return [
        ("", lambda a, **_: dist.all_reduce(a)),
        ("", lambda a, **_: dist.broadcast(a, 0)),
        ("", lambda a, **_: dist.reduce(a, 0)),
        ("", lambda a, b, c, **_: dist.scatter(a, [b, c] if is_root else None, 0)),
        ("", lambda a, b, **_: dist.all_to_all_single(a, b)),
        ("", lambda a, **_: dist.send(a, 1) if is_root else dist.recv(a, 0)),
        ("", lambda a, b, **_: group.allreduce([a, b]).wait()),
        ("a", lambda a, **_: dist.all_reduce(a, dist.ReduceOp.AVG)),
        ("a", lambda a, **_: dist.all_reduce(a, dist.ReduceOp.AVG, async_op=True).wait()),
        ("a", lambda a, **_: dist.reduce(a, 0, dist.ReduceOp.AVG)),
        ("b", lambda a, b, **_: group.broadcast([a, b]).wait()),
        ("sparse", lambda sparse, **_: dist.all_reduce(sparse)),
        ("a b", lambda a, b, **_: dist.all_reduce_coalesced([a, b])),
        ("a b", lambda a, b, c, **_: dist.all_gather([a, b], c, async_op=True).wait()),
        ("a b", lambda a, b, c, **_: dist.all_gather_coalesced([[a], [b]], [c])),
        ("a b" * is_root, lambda a, b, c, **_: dist.gather(c, [a, b] if is_root else None, 0)),
        ("a b", lambda a, b, c, **_: dist.all_to_all([a, b], [c, c])),
        ("a", lambda a, b, c, **_: dist.reduce_scatter(a, [b, c])),
        ("a", lambda a, whole, **_: dist.reduce_scatter_tensor(a, whole)),
        ("a", lambda a, whole, **_: group.reduce_scatter_tensor_coalesced([a], [whole], options).wait()),
        ("whole", lambda a, whole, **_: dist.all_gather_into_tensor(whole, a)),
        ("whole", lambda a, whole, **_: group.allgather_into_tensor_coalesced([whole], [a]).wait()),
    ]


options = dist.ReduceScatterOptions()


@pytest.mark.parametrize("backend", ["pycoll", "gloo", "switch"])
def test_versions_change_only_under_the_name_of_gloo(backend):
    if backend == "gloo":  # Older ones lack some of the calls.
        pytest.importorskip("torch", "2.13")

    def body(group):
        if backend == "switch":
            os.environ["PYCOLL_REPLACE_GLOO"] = "1"
            _pycoll_startup.torch.register()
            store, rank = dist.PrefixStore("switch", dist.distributed_c10d._get_default_store()), group.rank()
            dist.destroy_process_group()
            dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
            group = dist.group.WORLD
        assert hasattr(group, "communicator") == (backend != "gloo")
        wrong = []
        for mode in (contextlib.nullcontext, torch.no_grad, torch.inference_mode, Passing):
            for number, (names, call) in enumerate(calls(group)):
                tensors = {name: torch.ones(2) for name in "abc"}
                tensors |= {"whole": torch.ones(4), "sparse": torch.ones(2).to_sparse()}
                with mode():
                    call(**tensors)
                changed = " ".join(name for name, tensor in tensors.items() if tensor._version)
                # A mode hides all but reduce_scatter_tensor's copy.
                is_hidden = mode is Passing and (names, "whole" in call.__code__.co_varnames) != ("a", True)
                if changed != ("" if is_hidden or backend == "pycoll" else names):
                    wrong.append((mode.__name__, number, changed))
        assert not wrong, wrong

    run(2, body, backend=backend.replace("switch", "pycoll"))

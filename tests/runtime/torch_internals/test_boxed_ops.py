"""The cache of boxed reduce ops is bounded, and no factor of PREMUL_SUM is lost."""

import pytest
from support.launch import run_group

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402
from torch.fx.experimental.proxy_tensor import make_fx  # noqa: E402

import pycoll  # noqa: E402
from pycoll.runtime.torch_internals import operators  # noqa: E402


def test_many_factors():
    def box(factor):
        return operators._box(dist._make_nccl_premul_sum(float(factor)))

    def factor_of(boxed):
        return operators._unbox(boxed).__getstate__()[1]

    def body(_):
        operators.register_kernels(["allreduce_"])
        traced = []
        make_fx(lambda x: traced.append(box(0.5)) or x)(torch.ones(1))
        before, evicted = len(operators._boxed_ops), box(0.25)
        for factor in range(1, 3 * operators.MAX_BOXED_OPS):
            assert factor_of(box(factor)) == factor
        assert len(operators._boxed_ops) == len(operators._unboxed_ops) <= before + operators.MAX_BOXED_OPS
        assert factor_of(traced[0]) == 0.5
        with pytest.raises(pycoll.Error, match="factor"):
            factor_of(evicted)

    run_group(1, body, timeout=120)

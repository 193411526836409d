"""Blocks without a gradient are not written, and the arrays of a list are not packed. Neither changes a bit."""

import ctypes
import io
import itertools
import mmap
from contextlib import contextmanager

import numpy as np
import pytest
from support.launch import run_group
from support.torch_ranks import torch

import pycoll
import pycoll.torch
from pycoll.codec import parse, zero_pages

CODECS = ("elias:2", "elias:1", "int8", "int4", "int2", "sign", "fp8", "bf16", "shared")
BLOCK, PAGE = 4096, mmap.PAGESIZE
COUNT = 96 * BLOCK + 1000
# Only these have a gradient, on some rank and in some step. The ranks' chunks begin within blocks.
USED = [slice(0, 2 * BLOCK), slice(40 * BLOCK + 7, 41 * BLOCK), slice(COUNT - 10, COUNT)]
UNUSED = [slice(4 * BLOCK, 38 * BLOCK), slice(43 * BLOCK, 94 * BLOCK)]


def mapped(dtype):
    return torch.frombuffer(mmap.mmap(-1, COUNT * dtype.itemsize, flags=mmap.MAP_PRIVATE), dtype=dtype)


def gradient(rank, step):
    x, numbers = torch.zeros(COUNT), torch.Generator().manual_seed(10 * step + rank)
    for i, part in enumerate(USED):
        if (i + rank + step) % 3:
            x[part] = torch.randn(x[part].shape, generator=numbers)
    return x


@contextmanager
def read_only(*arrays):
    """A write to their unused parts ends the process."""

    def protect(rights):
        for array, part in itertools.product(arrays, UNUSED):
            begin, end = -(-array[part].data_ptr() // PAGE), (array[part].data_ptr() + array[part].nbytes) // PAGE
            assert (
                ctypes.CDLL(None).mprotect(ctypes.c_void_p(begin * PAGE), ctypes.c_size_t((end - begin) * PAGE), rights)
                == 0
            )

    protect(mmap.PROT_READ)
    yield
    protect(mmap.PROT_READ | mmap.PROT_WRITE)


def bits(tensor):
    return tensor.view(torch.uint8)


@pytest.mark.parametrize("ranks", [2, 3])
def test_neither_result_nor_residual_is_written_without_a_gradient(ranks):
    def body(comm):
        gradients = [gradient(comm.rank, step) for step in range(3)]
        types = [(torch.float32,) * 2, (torch.bfloat16, torch.float32), (torch.float32, torch.bfloat16)]
        for name, (dtype, residual_dtype), bound in itertools.product(CODECS, types, (0, 2)):
            x, residual = mapped(dtype), mapped(residual_dtype)
            feedback = pycoll.Feedback(residual=residual)
            feedback._set_rule(bound, 1)
            is_exact = not bound and dtype == residual_dtype
            for step, values in enumerate(gradients):
                x.copy_(values)
                owed = x.double() + residual if is_exact else None
                with read_only(x, residual):
                    comm.allreduce(x, "avg", codec=parse(name), feedback=feedback, intra_node=True)
                assert all(x[part].any() for part in USED), (name, dtype, bound, step)
                if is_exact:  # Nothing is lost but four roundings on each rank, of numbers below 32.
                    assert comm.allreduce(owed - x - residual).abs().max() <= 4 * ranks * 2**-20, (name, step)

    run_group(ranks, body)


@pytest.mark.parametrize("ranks", [2, 3])
def test_zeros_replace_what_was_in_the_result(ranks):
    def body(comm):
        for name, dtype in itertools.product(CODECS, (torch.float32, torch.bfloat16)):
            x, out = gradient(comm.rank, 0).to(dtype), torch.full((COUNT,), 7.0, dtype=dtype)
            options = {"codec": parse(name), "intra_node": True, "step": 0}
            comm.allreduce(x, "avg", out=out, **options)
            assert not any(bits(out[part]).any() for part in UNUSED), name
            assert torch.equal(bits(out), bits(comm.allreduce(x, "avg", **options))), name

    run_group(ranks, body)


@pytest.mark.parametrize(("ranks", "threads"), [(1, 1), (2, 1), (2, 3), (3, 1), (3, 2)])
def test_a_list_has_the_bits_of_one_array(ranks, threads):
    sizes = [3, 70_000, 0, 1, 900_000, 65_536, 131_072, 500]

    def body(comm):
        pycoll._core.set_codec_threads(threads)
        for name, dtype in itertools.product(
            ("elias:2", "int8", "shared", "topk:0.1"), (torch.float32, torch.bfloat16)
        ):
            feedbacks = [pycoll.Feedback(torch.empty(sum(sizes))) for _ in range(2)]
            for step in range(2):
                whole = torch.randn(sum(sizes), generator=torch.Generator().manual_seed(10 * step + comm.rank)).to(
                    dtype
                )
                whole[200_000:700_000] = 0
                arrays = [part.clone() for part in whole.split(sizes)]
                for x, feedback in zip((whole, arrays), feedbacks, strict=True):
                    comm.allreduce(x, "avg", codec=parse(name), feedback=feedback, intra_node=True, step=step)
                assert torch.equal(bits(torch.cat(arrays)), bits(whole)), (name, dtype)
                assert torch.equal(*(bits(feedback.residual) for feedback in feedbacks)), (name, dtype)

    run_group(ranks, body)


def test_a_list_is_read_where_it_is_unless_its_arrays_overlap():
    def body(comm):
        options = {"codec": pycoll.Elias(2), "intra_node": True}
        x, other = mapped(torch.float32).copy_(gradient(comm.rank, 0)), torch.ones(1000)
        with read_only(x):
            comm.allreduce([other, x], **options)
        twice = torch.randn(16 * BLOCK * 3, generator=torch.Generator().manual_seed(comm.rank))
        wanted = comm.allreduce(twice.clone(), **options)
        comm.allreduce([twice, twice], **options)
        assert torch.equal(twice, wanted)

    run_group(2, body)


def own_bytes(tensor):
    """The memory that its pages take. The system's page of zeros is shared, and so does not count."""
    with open("/proc/self/pagemap", "rb") as pagemap:
        pagemap.seek(tensor.data_ptr() // PAGE * 8)
        entries = np.frombuffer(pagemap.read(tensor.nbytes // PAGE * 8), np.uint64)
    return int((entries >> np.uint64(56) & np.uint64(1)).sum()) * PAGE


@pytest.mark.parametrize("front_end", ["wrapper", "hook"])
def test_unused_rows_of_a_residual_take_no_memory_also_after_a_checkpoint(front_end):
    def body(comm):
        torch.manual_seed(0)
        net = torch.nn.Sequential(torch.nn.Embedding(1 << 16, 64), torch.nn.Linear(64, 64), torch.nn.Linear(64, 64))
        model, optimizer = net, torch.optim.SGD(net.parameters(), 0.1)
        codec = pycoll.Compression(pycoll.Elias(2), intra_node=True)
        if front_end == "wrapper":
            saver = optimizer = pycoll.DistributedOptimizer(optimizer, net.named_parameters(), codec=codec)
        else:
            model, saver = (
                torch.nn.parallel.DistributedDataParallel(net),
                pycoll.torch.state(codec, named_parameters=net.named_parameters()),
            )
            model.register_comm_hook(saver, pycoll.torch.compress_hook)
        for step in range(5):  # DDP rebuilds its buckets after the first.
            optimizer.zero_grad()
            model(torch.tensor([5, 30_000 + step, 60_000 + 1000 * comm.rank])).square().mean().backward()
            optimizer.step()
            if step == 2:
                torch.save(saver.state_dict(), file := io.BytesIO())
                saver.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=False))
        residuals = optimizer.residuals() if front_end == "wrapper" else saver._reducer.store.tensors()
        table = max(residuals, key=torch.numel)
        # Three rows and the other layers lie in a few blocks, of the table's 1,024.
        assert table.any() and 0 < own_bytes(table) < 32 * 4 * BLOCK

    run_group(2, body, backend="gloo")


@pytest.mark.parametrize("convert", [np.asarray, torch.from_numpy])
def test_assigning_and_clearing_keep_every_bit(convert):
    values, target = np.zeros((2, 300_001), np.float32)
    values[[0, 1023, 1024, 200_000, 300_000]] = 1, -0.0, 1e-45, np.nan, 2
    target[[5, 100_000]] = 7
    zero_pages.assign(convert(target), convert(values))
    assert target.tobytes() == values.tobytes()
    zero_pages.clear(convert(target))
    assert not target.view(np.uint32).any()

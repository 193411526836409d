"""reduce_scatter and allgather with a codec, on one node or several (run_cases.py); see test_compressed.py."""

import os
from functools import partial

import numpy as np
import torch
from support.cases import RANK, SIZE, Cases, comm, raises
from support.codec_table import CODECS, normal, same_bits

import pycoll
from pycoll import Feedback, InvalidArgument, MismatchError
from pycoll.codec import Int4, Int8, decode, encode, most_bytes

PER_NODE = int(os.environ.get("RANKS_PER_NODE", "0"))
F = np.float32
COUNTS = [[0] * SIZE, [1] * SIZE, [1000] * SIZE, [777 * rank for rank in range(SIZE)]]
CASES = Cases()
case = CASES.add


def own(x, counts, rank=RANK):
    return x[sum(counts[:rank]) :][: counts[rank]]


def rounded(x, codec):
    return decode(encode(x, codec)) if x.size else x


@case
def a_sum_is_of_the_own_chunk_and_the_others_payloads():
    for codec in (CODECS[name] for name in ("identity", "bf16", "int8", "int4", "e4m3", "sign", "topk-k", "topk-int8")):
        for counts in COUNTS + [[70_001] * SIZE] * (codec == Int8()):  # two segments
            chunks = [own(normal(sum(counts), rank), counts) for rank in range(SIZE)]
            wanted = np.zeros(counts[RANK], F)
            for rank, chunk in enumerate(chunks):
                wanted += chunk if rank == RANK else rounded(chunk, codec)
            x = normal(sum(counts), RANK)
            assert same_bits(comm.reduce_scatter(x, counts=counts, codec=codec, intra_node=True), wanted), codec
            comm.reduce_scatter(
                x, own(x, counts), "avg", counts=counts, codec=codec, intra_node=True, wait=False
            ).wait()
            assert same_bits(own(x, counts), wanted / F(SIZE)), codec


@case
def all_ranks_gather_what_each_payload_says():
    for codec in (CODECS[name] for name in ("identity", "fp16", "int8", "int4", "sign", "topk-k", "topk-near")):
        for counts in COUNTS + [[70_001] * SIZE] * (codec == Int8()):
            wanted = np.concatenate([rounded(normal(count, rank), codec) for rank, count in enumerate(counts)])
            assert same_bits(comm.allgather(normal(counts[RANK], RANK), counts=counts, codec=codec), wanted), codec
            out = np.zeros(sum(counts), F)
            own(out, counts)[:] = normal(counts[RANK], RANK)
            comm.allgather(own(out, counts), out, counts=counts, codec=codec, wait=False).wait()
            assert same_bits(out, wanted), codec


@case
def feedback_loses_nothing():
    counts = [300 * rank + 100 for rank in range(SIZE)]
    for name, codec in CODECS.items():
        scattered, gathered = Feedback(residual=normal(sum(counts), 9)), Feedback(counts[RANK])
        given, means, shown, seen = scattered.residual.copy(), np.zeros(counts[RANK], F), 0, 0
        for step in range(3):
            x = normal(sum(counts), SIZE * step + RANK)
            given, shown = given + x, shown + own(x, counts)
            means += comm.reduce_scatter(x, op="avg", counts=counts, codec=codec, feedback=scattered)
            seen += own(comm.allgather(own(x, counts), counts=counts, codec=codec, feedback=gathered), counts)
        sent = comm.reduce_scatter(given - scattered.residual, op="avg", counts=counts)
        bound = 4 * 3 * SIZE * 2.0**-24 * 32  # 4 roundings a step and rank, of numbers below 32
        assert np.abs(means - sent).max() <= bound, name
        assert np.abs(seen + gathered.residual - shown).max() <= bound, name
        assert not own(scattered.residual, counts).any(), name


@case
def halves_are_encoded_as_float32():
    for dtype in (torch.bfloat16, torch.float16):
        x = torch.from_numpy(normal(500 * SIZE, RANK)).to(dtype)
        for operation in (comm.reduce_scatter, comm.allgather):
            assert operation(x, codec="int8").equal(operation(x.float(), codec="int8").to(dtype))
        counts = [500 * rank for rank in range(SIZE)]
        gather = partial(comm.allgather, counts=counts, codec="int8")
        assert gather(x[: counts[RANK]]).equal(gather(x[: counts[RANK]].float()).to(dtype))


@case
def bytes_are_counted_and_events_name_the_codec():
    payload, feedback = most_bytes(Int4(), 4096), Feedback()
    for operation, count in ((comm.reduce_scatter, 4096 * SIZE), (comm.allgather, 4096)):
        operation(normal(count), codec="int4", feedback=feedback, intra_node=True)
        assert feedback.report["wire_bytes"] == payload * (SIZE - 1)
        assert comm.events()[-1]["codec"].startswith("int4")
        if PER_NODE:  # Only one rank of each other node is sent to.
            operation(normal(count), codec="int4", feedback=feedback)
            assert feedback.report["wire_bytes"] == payload * (SIZE // PER_NODE - 1)


@case
def an_overflow_reaches_the_owner_and_stays_in_no_residual():
    for name in ("int4", "topk-k"):
        x, feedback = np.full(64 * SIZE, np.inf if RANK == 0 else 1, F), Feedback(64 * SIZE)
        assert not np.isfinite(comm.reduce_scatter(x, codec=CODECS[name], feedback=feedback)).all()
        assert np.isfinite(feedback.residual).all()


@case
def wrong_arguments():
    x = normal(8 * SIZE)
    for operation in (comm.reduce_scatter, comm.allgather):
        call = partial(operation, x)
        raises(InvalidArgument, "PowerSGD, which supports only allreduce", partial(call, codec="powersgd:2"))
        raises(InvalidArgument, "SharedScale, whose scales are made by all ranks", partial(call, codec="shared"))
        raises(InvalidArgument, "require a codec", partial(call, feedback=Feedback(x)))
        raises(InvalidArgument, "a residual of 3 elements", partial(call, codec="int8", feedback=Feedback(3)))
        raises(InvalidArgument, "wanted f32, f16 or bf16", partial(operation, x.astype(np.int32), codec="int8"))
        for other in ("int4", None) if SIZE > 1 else ():
            text = raises(MismatchError, "compressed codec int8", partial(call, codec=other if RANK else "int8"))
            assert "uneven" not in text
    raises(InvalidArgument, "wanted sum, avg or premul_sum", lambda: comm.reduce_scatter(x, op="max", codec="int8"))
    for operation in (comm.broadcast, comm.reduce, comm.gather, comm.scatter, comm.alltoall):
        raises(InvalidArgument, "only allreduce, reduce_scatter and allgather", partial(operation, x, codec="int8"))


@case
def a_continuing_communicator_takes_them():
    x = normal(64 * SIZE, RANK)
    with pycoll.ContinuingCommunicator(comm.dup()) as continuing:
        for name in ("reduce_scatter", "allgather"):
            got = getattr(continuing, name)(x, codec="int4", feedback=Feedback(x), wait=False).result()
            assert same_bits(got, getattr(comm, name)(x, codec="int4"))
        raises(InvalidArgument, "only allreduce", lambda: continuing.broadcast(x, codec="int8"))

"""DistributedOptimizer with a codec: what is compressed, clipped and reported; see test_optim_codec.py."""

import numpy as np
import torch
from support.cases import RANK, SIZE, Cases, raises
from workers.compressed_model import (
    COMPRESSED,
    EXACT_TOPK,
    SHAPES,
    Given,
    assert_equal,
    build,
    everyones,
    integers,
    mean_loss,
    normal,
    plainly,
    ranks_agree,
    residuals,
    run,
    totals,
)

import pycoll
from pycoll import Compression, DistributedOptimizer, Warmup
from pycoll.codec import Identity, Int8, TopK, parse

CASES = Cases()
case = CASES.add


@case
def trains_with_every_codec():
    for codec in (
        "f32",
        "bf16",
        "int8",
        "int4",
        "fp8",
        "sign",
        "shared",
        "topk:0.02",
        "topk:0.05+int8",
        "randomk:0.05",
        "powersgd:2",
    ):
        model, optimizer = build(parse(codec))
        run(model, optimizer, range(3))
        ranks_agree(model, codec)
        assert all(torch.isfinite(p).all() for p in model.parameters())
        optimizer.close()


@case
def identity_is_dense():
    for options in (
        {},
        {"intra_node": True},
        {"residual": "bf16"},
        {"feedback": False},
        {"dense_below": 0, "dense_vectors": False},
    ):
        model, optimizer = build(Compression(Identity(), **options))
        run(model, optimizer, range(3), of=integers)
        assert_equal(model, plainly(range(3)), options)


@case
def small_parameters_stay_dense():
    model, optimizer = build(EXACT_TOPK)
    run(model, optimizer, range(3), of=integers)
    reference = plainly(range(3))
    for name in set(SHAPES) - COMPRESSED:
        assert torch.equal(getattr(model, name), getattr(reference, name)), name
    for name in COMPRESSED:
        assert not torch.equal(getattr(model, name), getattr(reference, name)), name
    for options, wanted in (
        ({}, COMPRESSED),
        ({"dense_below": 8001}, {"first"}),
        ({"dense_below": 8192}, {"first"}),
        ({"dense_below": 8193}, set()),
        ({"dense_below": 0}, {"first", "second", "small"}),
        ({"dense_vectors": False}, {"first", "second", "bias"}),
        ({"dense_below": 0, "dense_vectors": False}, set(SHAPES)),
    ):
        optimizer.close()
        model, optimizer = build(Compression(EXACT_TOPK, **options))
        assert set(residuals(optimizer)) == wanted, options
        assert {n for bucket in optimizer.stats()["buckets"] for n in bucket["parameters"]} == wanted, options


@case
def clips_after():
    """As one process clips the mean."""
    model, optimizer = build(Compression(Identity(), clip_norm=2.0, clip="after"))
    alone = Given()
    plain = torch.optim.SGD(alone.parameters(), lr=0.5)
    for step in range(3):
        optimizer.zero_grad()
        model.loss(step, RANK, of=integers).backward()
        optimizer.synchronize()
        optimizer.step()
        plain.zero_grad()
        mean_loss(alone, step).backward()
        assert torch.nn.utils.clip_grad_norm_(alone.parameters(), 2.0) > 2
        plain.step()
    assert_equal(model, alone)


@case
def clips_before():
    """Each rank's gradient by its own norm; then the mean of those."""
    mean, clipped_mean = Given(), {n: torch.zeros(s).double() for n, s in SHAPES.items()}

    def share(step, rank):  # ranks with very different norms
        return {n: g * 10.0**rank for n, g in normal(step, rank).items()}

    for rank in range(SIZE):
        mean.zero_grad()
        mean.loss(0, rank, of=share).backward()
        torch.nn.utils.clip_grad_norm_(mean.parameters(), 2.0)
        for name, p in mean.named_parameters():
            clipped_mean[name] += p.grad.double() / SIZE
    updates = {}
    for clip in ("before", "after"):
        model, optimizer = build(Compression(Identity(), clip_norm=2.0, clip=clip), lr=1)
        run(model, optimizer, [0], of=share)
        ranks_agree(model)
        updates[clip] = {n: -p.detach().double() for n, p in model.named_parameters()}
    for name, wanted in clipped_mean.items():
        # The norm is the same to the bit; P sums and a division round.
        bound = (SIZE + 1) * 2**-24 * 2
        assert (updates["before"][name] - wanted).abs().max() <= bound, name
        if SIZE > 1:
            assert (updates["after"][name] - wanted).abs().max() > 100 * bound, "the order makes no difference here"


@case
def order_of_clipping_and_feedback():
    """Before: what the residuals hold was clipped. After: what is stepped with is clipped, residuals are not."""
    for clip in ("before", "after"):
        model, optimizer = build(Compression(EXACT_TOPK, clip_norm=0.5, clip=clip))
        optimizer.zero_grad()
        model.loss(0, RANK).backward()
        optimizer.synchronize()
        grads = {n: p.grad.double() for n, p in model.named_parameters()}
        norm = torch.stack([g.norm() for g in grads.values()]).norm()
        kept = totals(everyones(optimizer.state_dict()))
        whole = {n: sum(normal(0, rank)[n].double() for rank in range(SIZE)) for n in COMPRESSED}
        if clip == "after":
            assert abs(norm - 0.5) < 1e-5
            sent = {n: grads[n] != 0 for n in kept}
            assert all(torch.allclose(kept[n][~sent[n]], whole[n][~sent[n]], atol=1e-5) for n in kept)
        else:
            assert norm < 0.5 / 1.5
            together = torch.stack([(kept[n] + grads[n] * SIZE).norm() for n in kept]).norm()
            assert together <= 0.5 * SIZE


@case
def momentum_is_that_of_sgd():
    """Velocities are sent instead of gradients, and the mean of velocities is the velocity of the mean."""
    for options in ({}, {"dense_below": 0, "dense_vectors": False}, {"dense_below": 1 << 30}):
        model, optimizer = build(Compression(Identity(), momentum=0.5, **options))
        run(model, optimizer, range(4), of=integers)
        assert_equal(model, plainly(range(4), momentum=0.5), options)
        optimizer.close()
    model = Given()
    inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    text = "has momentum 0.9, and so has the Compression"
    raises(pycoll.InvalidArgument, text, lambda: DistributedOptimizer(inner, codec=Compression(Int8(), momentum=0.9)))


@case
def masking_clears_what_was_sent():
    def alike(step, rank):  # the same on all ranks: all select the same
        return normal(step, 0)

    for masking in (True, False):
        model, optimizer = build(Compression(EXACT_TOPK, momentum=0.5, masking=masking))
        run(model, optimizer, [0], of=alike)
        state = optimizer.state_dict()["pycoll"]
        seen = 0
        for name in COMPRESSED:
            velocity, gradient = state["velocities"][name], normal(0, 0)[name]
            sent = getattr(model, name) != 0
            seen += int(sent.sum())
            assert torch.equal(velocity[~sent & (velocity != 0)], gradient[~sent & (velocity != 0)])
            assert torch.equal(velocity[sent], torch.zeros_like(velocity[sent]) if masking else gradient[sent])
            assert int((velocity == 0).sum()) <= (round(0.02 * 4048) if masking else 0)
        assert seen > 0.015 * 4048


@case
def warmup_is_followed():
    schedule = Warmup(0.02, 2, (0.5, 0.1))
    model, optimizer = build(TopK(schedule, exact=True))
    for step in range(6):
        run(model, optimizer, [step])
        [bucket] = optimizer.stats()["buckets"]
        assert 0.75 * schedule.at(step) <= bucket["density"] <= schedule.at(step) + SIZE / bucket["elements"], (
            step,
            bucket,
        )


@case
def stats_of_buckets():
    model, optimizer = build(Int8(), bucket_bytes=1)
    before = optimizer.stats()
    assert [bucket["wire_bytes"] for bucket in before["buckets"]] == [0, 0]
    run(model, optimizer, range(2))
    stats = optimizer.stats()
    assert [bucket["parameters"] for bucket in stats["buckets"]] == [["second"], ["first"]]
    kept = residuals(optimizer)
    for bucket in stats["buckets"]:
        [name] = bucket["parameters"]
        assert bucket["elements"] == np.prod(SHAPES[name]) and bucket["density"] == 1
        assert (
            np.isclose(bucket["residual_norm"], kept[name].double().norm(), rtol=1e-6) and bucket["residual_norm"] > 0
        )
        # headers, scales and codes; less than a quarter of float32 of both halves
        assert (SIZE == 1) == (bucket["wire_bytes"] == 0)
        assert bucket["wire_bytes"] <= 1.1 * bucket["elements"] * 2 + 64 * SIZE
        assert all(bucket[f"{part}_seconds"] >= 0 for part in ("encode", "wire", "decode"))
    assert "buckets" not in build(None)[1].stats()


@case
def gradients_that_are_missing():
    """On one rank, on all of them, and in some steps: as in one process."""
    only = [
        {"first", "bias"} if RANK == 0 else {"second", "bias"},
        {"bias"},
        None,
        {"second"},
    ]
    every = everyones([set(SHAPES) if names is None else names for names in only])
    for bucket_bytes in (1, 25 << 20):
        model, optimizer = build(Identity(), bucket_bytes=bucket_bytes)
        alone = Given()
        plain = torch.optim.SGD(alone.parameters(), lr=0.5)
        for step, names in enumerate(only):
            optimizer.zero_grad()
            model.loss(step, RANK, only=names, of=integers).backward()
            optimizer.step()
            if step == 1:
                assert model.small.grad is None
            plain.zero_grad()
            loss = sum(alone.loss(step, rank, only=every[rank][step], of=integers) for rank in range(SIZE)) / SIZE
            loss.backward()
            plain.step()
        assert_equal(model, alone, bucket_bytes)
    # Never any: no gradient, and no step.
    model, optimizer = build(EXACT_TOPK)
    run_only = {"second", "bias"}
    model.loss(0, RANK, only=run_only).backward()
    optimizer.step()
    assert model.first.grad is None and model.small.grad is None and model.second.grad is not None
    # No more: what is left of it goes on its way.
    model, optimizer = build(TopK(0.25, exact=True), lr=1)
    for step in range(12):
        optimizer.zero_grad()
        model.loss(step, RANK, only=None if step == 0 else {"bias"}).backward()
        optimizer.step()
    for name, left in totals(everyones(optimizer.state_dict())).items():
        wanted = sum(normal(0, rank)[name].double() for rank in range(SIZE)) / SIZE
        assert not left.any() and (getattr(model, name).detach() + wanted).abs().max() < 1e-5, name


@case
def accumulation():
    model, optimizer = build(Identity())
    alone = Given()
    plain = torch.optim.SGD(alone.parameters(), lr=0.5)
    for step in range(3):
        optimizer.zero_grad(set_to_none=step == 1)
        plain.zero_grad()
        with optimizer.no_sync():
            model.loss(3 * step, RANK, of=integers).backward()
            model.loss(3 * step + 1, RANK, only={"first"}, of=integers).backward()
        if step < 2:
            model.loss(3 * step + 2, RANK, of=integers).backward()
        optimizer.step()
        mean_loss(alone, 3 * step).backward()
        mean_loss(alone, 3 * step + 1, only={"first"}).backward()
        if step < 2:
            mean_loss(alone, 3 * step + 2).backward()
        plain.step()
    assert_equal(model, alone)


@case
def frozen_parameters():
    model = Given()
    model.second.requires_grad_(False)
    with torch.no_grad():
        model.second.fill_(RANK)
    inner = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.5)
    optimizer = DistributedOptimizer(inner, model.named_parameters(), codec=Identity())
    run(model, optimizer, range(2), of=integers)
    assert not model.second.any(), "rank 0's"
    assert set(residuals(optimizer)) == {"first"}
    assert torch.equal(model.first, plainly(range(2)).first)


@case
def half_precision():
    for dtype in (torch.bfloat16, torch.float16):
        model, optimizer = build(Compression(EXACT_TOPK, dense_below=0), model=Given(dtype))
        run(model, optimizer, range(3))
        ranks_agree(model, dtype)
        assert all(r.dtype == torch.float32 and r.any() for r in residuals(optimizer).values())


@case
def different_codecs_raise():
    if SIZE > 1:
        raises(pycoll.MismatchError, "codec is ", lambda: build(Int8() if RANK else None))
        raises(pycoll.MismatchError, "codec is ", lambda: build(Compression(Int8(), feedback=bool(RANK))))

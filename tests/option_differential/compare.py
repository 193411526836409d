"""What must hold between a script's runs on Gloo, with pycoll in Gloo's place, and under the option.

- A script that ends on Gloo ends in the other two runs.
- Gradients, weights and buffers that are equal across ranks on Gloo are equal there too.
- Without the option, gradients are Gloo's up to the order of sums, and so bitwise identical on two ranks.
- The option keeps them within the codec's error. For "lowrank", that only bounds their norm and direction.
- They are bitwise identical where pycoll says that the model stays as it is.

The learning rate is 0, so that all runs have the same weights, and "auto" is shown a simulated slow link.
"""

from itertools import combinations

import torch

#: One rounding's largest error, as a share of the block's largest element. That is a whole step of the grid, since
#: FSDP2's reduce-scatter rounds stochastically.
STEPS = {"int8": 1 / 127, "int4": 1 / 7, "bf16": 2**-8, "fp16": 2**-11, "fp8": 2**-4}
#: Terms and sums are rounded, and each rounding also returns the error of the last step's.
ROUNDINGS = 4


def differences_of_backends(script, gloo, plain):
    """Yields a sentence for each. The backends add more than two terms in different orders."""
    for sentence in _differences(script, gloo, plain, is_unchanged=True, is_exact=len(gloo) == 2):
        yield f"without the option, {sentence}"


def differences(script, plain, compressed, lines):
    """Yields a sentence for each. Both runs have each rank's result. lines: what pycoll has said."""
    is_unchanged = not any(
        " compresses its" in line or ("trains with" in line and '"none"' not in line) for line in lines
    )
    is_exact = is_unchanged and not any("trains with" in line for line in lines)
    return _differences(script, plain, compressed, is_unchanged=is_unchanged, is_exact=is_exact)


def _differences(script, plain, changed, *, is_unchanged, is_exact):
    wanted, got = ([tensors for tensors, _ in run] for run in (plain, changed))
    if any(apart := [theirs.keys() ^ ours.keys() for theirs, ours in zip(wanted, got, strict=True)]):
        yield f"only one run has these gradients of each rank: {apart}"
        return
    for first, second in combinations(range(len(got)), 2):
        for key in wanted[first].keys() & wanted[second].keys():
            is_equal = wanted[first][key].equal(wanted[second][key]) and wanted[first][key].any()
            if is_equal and not got[first][key].equal(got[second][key]):
                yield f"ranks {first} and {second} differ in {key}"
    sizes = torch.tensor([size for _, each in plain for size in each] or [(0.0, 0.0)])
    for rank, (theirs, ours) in enumerate(zip(wanted, got, strict=True)):
        for key in theirs:
            if (is_exact or key[0] == "saved") and not theirs[key].equal(ours[key]):
                yield f"rank {rank} has other bits in {key}"
        for step in range(script.steps):
            pairs = {name: (x, ours[when, name]) for (when, name), x in theirs.items() if when == step and x.numel()}
            for sentence in _errors(script, pairs, *sizes.amax(0).tolist(), is_unchanged):
                yield f"rank {rank}, step {step}: {sentence}"


def _errors(script, pairs, largest, norm, is_unchanged):
    """largest, norm: no rank's own gradient has had more in any pass."""
    ranks = len(script.micro_batches)
    is_sum = any("divide" in name for name in [*script.methods, *(getattr(script, "join", None) or ())])
    terms = max(script.micro_batches) * (1 + ("tied" in script.parameters)) * (ranks if is_sum else 1)
    # Without no_sync(), DDP sends the accumulated gradient in every pass.
    passes = max(script.micro_batches) if script.kind == "ddp" and "no_sync" not in script.methods else 1
    terms *= passes
    precisions = script.precision.values() if "mp_policy" in script.arguments else ()
    if script.methods.get("register_comm_hook") == "fp16_compress":
        precisions = [torch.float16]
    unit = ranks * max(
        torch.finfo(each).eps
        for each in [script.dtype, *(each for each in precisions if isinstance(each, torch.dtype))]
    )
    for name, (theirs, ours) in pairs.items():
        step = 0 if is_unchanged or theirs.ndim < 2 else STEPS.get(script.codec)
        error = (ours - theirs).abs().max()
        if step is not None and not error <= terms * largest * (ROUNDINGS * step + unit):
            yield f"{name} is off by {error:.3g}, where gradients reach {largest:.3g}"
    if not (matrices := [pair for pair in pairs.values() if pair[0].ndim > 1]):
        return
    theirs, ours = (torch.cat([x.flatten() for x in run]) for run in zip(*matrices, strict=True))
    if script.codec.startswith("lowrank") and not is_unchanged:
        # It projects the gradient and a residual of at most four times its norm, which shortens both.
        if not (ours.norm() <= 5 * terms * norm and 0 < ours.dot(theirs) / theirs.dot(theirs) < 1.5):
            yield f"the gradient's norm is {ours.norm():.3g}, with {ours.dot(theirs) / theirs.norm():.3g} along Gloo's"
        return
    # At b bits no source has more error than a Gaussian, 2^-b of its norm. A scalar quantizer loses 1.53 dB against
    # that. The roundings are independent, so their squares add up.
    bits = 1 if script.codec == "elias:1" else 2
    if not (error := (ours - theirs).norm()) <= terms * norm * (ROUNDINGS**0.5 * 1.2 * 2**-bits + unit):
        yield f"the error's norm is {error:.3g}, where gradients reach {norm:.3g}"
    # Each of a pass's two roundings shortens a gradient by at most the share of its error's square. So a wrong divisor
    # shows along the gradient.
    least = (1 - 2 * (1.2 * 2**-bits) ** 2) ** passes
    if abs((scale := ours.dot(theirs) / theirs.dot(theirs)) - 1) > 1 - least:
        yield f"the gradient is {scale:.2f} times Gloo's"

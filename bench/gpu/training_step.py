"""A training step of GPT-2 small's shape under DDP on one GPU: without a codec, with torch's hooks, and with pycoll's.

One rank sends nothing, so this shows what each codec costs the GPU and its host. A rank of a larger job encodes as many
elements, and decodes up to twice as many. docs/reference/gpu.md says from which link rate that cost pays.
"""

import tempfile
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from .figures import Figure, fail, say
from .hooks import start_group, want_torch
from .ranks import Ranks
from .timing import TINY

LAYERS, WIDTH, VOCABULARY, BATCH = (1, 64, 96, (1, 8)) if TINY else (12, 768, 50257, (4, 256))
WARM_UP, ROUNDS = (3, 1) if TINY else (4, 7)  # DDP has rebuilt its buckets by then, and PowerSGD has begun.
PLAIN = "no codec"
# The cosine between each method's gradient and the exact one is at least this.
COSINES = {
    PLAIN: 0.999,
    "torch's fp16": 0.99,
    "torch's PowerSGD, rank 4": 0.05,
    "int8": 0.99,
    "int4": 0.9,
    "elias:3": 0.8,
    "elias:2": 0.7,
    "lowrank:0.5": 0.2,
}


def make_model() -> Any:
    import torch
    from torch import nn

    class Gpt(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.tokens, self.places = (nn.Parameter(0.02 * torch.randn(rows, WIDTH)) for rows in (VOCABULARY, 1024))
            self.blocks = nn.ModuleList(
                nn.TransformerEncoderLayer(WIDTH, WIDTH // 64, 4 * WIDTH, 0.0, batch_first=True, norm_first=True)
                for _ in range(LAYERS)
            )
            self.norm = nn.LayerNorm(WIDTH)

        def forward(self, tokens: torch.Tensor, mask: torch.Tensor) -> torch.Tensor:
            x = nn.functional.embedding(tokens, self.tokens) + self.places[: tokens.shape[1]]
            for block in self.blocks:
                x = block(x, mask)
            return nn.functional.cross_entropy(
                (self.norm(x) @ self.tokens.T).flatten(0, 1), tokens.roll(-1, 1).flatten()
            )

    torch.manual_seed(0)
    return Gpt().cuda()


def hook_of(name: str) -> Callable[[Any], Any]:
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

    import pycoll.torch

    if name == PLAIN:
        return lambda bucket: default_hooks.allreduce_hook(None, bucket)
    if "fp16" in name:
        return lambda bucket: default_hooks.fp16_compress_hook(None, bucket)
    if "PowerSGD" in name:
        state = powerSGD_hook.PowerSGDState(None, 4, start_powerSGD_iter=2)
        return lambda bucket: powerSGD_hook.powerSGD_hook(state, bucket)
    ours = pycoll.torch.state(name)
    return lambda bucket: pycoll.torch.compress_hook(ours, bucket)


class Training:
    """All methods share one model, whose learning rate is 0. So they fit a small GPU, and get the same gradient."""

    def __init__(self) -> None:
        import torch

        self._net = make_model()
        self._model = torch.nn.parallel.DistributedDataParallel(self._net)
        self._optimizer = torch.optim.AdamW(self._net.parameters(), 0.0)
        mask = torch.nn.Transformer.generate_square_subsequent_mask(BATCH[1])
        self._inputs = torch.randint(VOCABULARY, BATCH).cuda(), mask.cuda()
        self._hooks, self._name = {name: hook_of(name) for name in COSINES}, PLAIN
        self._model.register_comm_hook(None, lambda _, bucket: self._hooks[self._name](bucket))

    def step(self, name: str) -> tuple[float, float]:
        """The seconds until the GPU has finished, and until the host has."""
        import torch

        self._name, begin = name, time.perf_counter()
        self._optimizer.zero_grad()
        self._model(*self._inputs).backward()
        self._optimizer.step()
        enqueued = time.perf_counter()
        torch.cuda.synchronize()
        return time.perf_counter() - begin, enqueued - begin

    def warm_up(self, name: str) -> Any:
        """Returns the last gradient of one matrix."""
        for _ in range(WARM_UP):
            self.step(name)
        return self._net.blocks[0].linear1.weight.grad.flatten().cpu()


def main() -> None:
    want_torch()
    ranks = Ranks()
    with tempfile.TemporaryDirectory(prefix="pycoll-gpu-") as folder:
        start_group(ranks, folder)
        training = Training()
        exact = training.warm_up(PLAIN)
        for name, least in COSINES.items():
            gradient = training.warm_up(name)
            cosine = float(gradient @ exact / (gradient.norm() * exact.norm()))
            if not cosine >= least:
                fail(f"the gradient of {name} has a cosine of {cosine:.3f} with the exact one, wanted {least} or more")
            if name != PLAIN and gradient.equal(exact):
                fail(f"{name} has left the gradient as it was, so its time would not be that of a codec")
        rounds = [[training.step(name) for name in COSINES] for _ in range(ROUNDS)]
    medians = (1e3 * np.median(rounds, axis=0)).tolist()
    for name, (whole, host) in zip(COSINES, medians, strict=True):
        say(Figure(f"step of {BATCH[0] * BATCH[1]:,} tokens, {name}", whole, "ms", whole / medians[0][0], PLAIN))
        say(Figure(f"its host's time, {name}", host, "ms", host / medians[0][1], PLAIN))
    ranks.comm.close()


if __name__ == "__main__":
    main()

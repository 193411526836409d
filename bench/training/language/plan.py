"""The runs of the benchmark, in parts."""

from .runs import Run

DENSE, RECIPE = "dense", "sparseloco"  # the latter with its defaults
GLOO = ("gloo", "gloo-bf16", "gloo-powersgd")
RATES, SEEDS = (2e-3, 4e-3, 8e-3), (0, 1, 2)
LR = 4e-3  # the best of RATES for DENSE, which all others take too

_FRONTIER = (
    "sparseloco sync_every=2 codec=tiles:0.15",
    "sparseloco sync_every=4 codec=tiles:0.07",
    "sparseloco codec=tiles:0.04",
    "sparseloco sync_every=12 codec=tiles:0.015",
)
_OTHERS = ("int8", "int4", "topk:0.01", "powersgd:4", "diloco sync_every=30 codec=int4")
_VARIANTS = (
    "sparseloco orthogonal_gain=None decay=0.95",
    "sparseloco codec=tiles:0.06 warmup=10",
    "sparseloco fragments=2 delay=2",
    "sparseloco inner=muon orthogonal_gain=None outer_lr=1.4 decay=0.9",
    "dense inner=muon",
)

PARTS = {
    "rates": [Run(method, lr) for lr in RATES for method in (DENSE, RECIPE)],
    "seeds": [Run(method, LR, seed=seed) for seed in SEEDS for method in (DENSE, RECIPE)],
    "frontier": [Run(method, LR) for method in _FRONTIER],
    "others": [Run(method, LR) for method in _OTHERS],
    "variants": [Run(method, LR) for method in _VARIANTS],
    "gloo": [Run(method, LR) for method in GLOO],
    "two-ranks": [Run(method, LR, ranks=2) for method in (DENSE, RECIPE, *GLOO)],
    # Gloo would take up to half an hour there. Its losses do not depend on the link, so its pace is enough.
    "slow": [Run(RECIPE, LR, link="slow"), *(Run(method, LR, link="slow", stop=100) for method in GLOO)],
    # Most processors multiply bfloat16 slowly, and that policy's bytes are the same in every step.
    "fsdp": [Run("fsdp-bf16", LR, stop=20), *(Run("fsdp-codecs", LR, seed=seed) for seed in SEEDS)],
}
QUICK = [Run(method, LR, ranks=2) for method in (DENSE, RECIPE, "gloo-powersgd", "fsdp-codecs")]

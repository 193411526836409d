"""What a script is drawn from, and for which of these choices pycoll may refuse it."""

import random
from types import SimpleNamespace

from .models import LAYERS, OPTIMIZERS

RANKS = 3
WRAPPERS = {
    "DistributedOptimizer": {"bucket_bytes": (64, 400), "on_failure": ("continue",)},
    "ShardedOptimizer": {"bucket_bytes": (64, 400), "split": ("elements", "parameters"), "shard_gradients": (True,)},
    "PSOptimizer": {"piece_bytes": (64,), "servers": ([0], [1])},
    "LocalSGD": {"on_failure": ("continue",)},
}
#: What becomes of a layer. The last four happen before a drawn step.
FATES = {
    "trained": 16,
    "frozen in the optimizer": 2,
    "frozen outside it": 3,
    "freezes": 2,
    "frozen after wrapping, thaws": 3,
    "frozen before wrapping, thaws": 1,
    "added": 2,
}
CLIPPING = (None, None, "optimizer", "optimizer, largest", "torch", "torch, by value", "by hand")
RESUMES = (None, None, "own state", "all states", "full state", "snapshot", "snapshot")


def draw(seed):
    """The wrappers take turns. ranks: before and after the resume, of which a dedicated server is the first."""
    dice, wrapper = random.Random(seed), list(WRAPPERS)[seed % len(WRAPPERS)]
    script = SimpleNamespace(seed=seed, wrapper=wrapper, steps=dice.choice([6, 7, 8]))
    script.arguments = {name: dice.choice(values) for name, values in WRAPPERS[wrapper].items() if dice.random() < 0.4}
    period = 1
    if wrapper == "LocalSGD":  # A layer that freezes within a round has no exact reference.
        period = script.arguments["sync_every"] = dice.randint(1, 3)
    script.has_dedicated_server = script.arguments.get("servers") == [0] and dice.random() < 0.7
    script.dtype = "float32" if wrapper == "PSOptimizer" else dice.choice(["float32", "float64"])
    script.optimizer = dice.choice(list(OPTIMIZERS))
    if script.optimizer == "Muon" and script.dtype == "float32":  # It rounds to bfloat16, which magnifies last bits.
        script.optimizer = "Layerwise"
    script.layers = [
        (dice.choice(list(LAYERS)), *dice.choices(list(FATES), list(FATES.values())), period * dice.randint(1, 2))
        for _ in range(dice.randint(2, 4))
    ]
    script.has_own_seeds, script.has_groups = dice.random() < 0.8, dice.random() < 0.5
    script.names = dice.choice(["all", "the optimizer's", *[None] * (wrapper != "PSOptimizer")])
    script.passes = dice.choice([["sync"], ["sync"], ["no_sync", "sync"], ["no_sync", "no_sync"]])
    script.set_to_none, script.has_closure = dice.random() < 0.7, dice.random() < 0.2
    script.clipping = dice.choice(CLIPPING)
    if script.clipping == "by hand" and wrapper in ("PSOptimizer", "LocalSGD"):  # Their synchronize() is another.
        script.clipping = "torch"
    script.resume, script.resume_at = dice.choice(RESUMES), dice.randint(1, 5)
    script.loads_model_first = dice.random() < 0.5
    script.ranks = [RANKS if script.has_dedicated_server else dice.randint(2, RANKS)] * 2
    if script.resume not in (None, "own state"):
        script.ranks[1] = dice.randint(2, RANKS)
    return script


def refusals(script):
    """Yields words of each error that the manual announces for this script."""
    wrapper, arguments, fates = script.wrapper, script.arguments, {fate for _, fate, _ in script.layers}
    is_divided = wrapper == "ShardedOptimizer" or (wrapper == "PSOptimizer" and "servers" not in arguments)
    if script.optimizer == "Coupled" and is_divided:
        yield "steps a parameter depending on the others"
    if arguments.get("split") == "elements" and script.optimizer in ("Adafactor", "Muon", "Layerwise"):
        yield "needs whole parameters"
    if "shard_gradients" in arguments and script.clipping in ("torch", "torch, by value", "by hand"):
        yield "no rank has whole gradients"
    if "frozen before wrapping, thaws" in fates:
        yield "was frozen or not in the optimizer" if wrapper == "LocalSGD" else "was frozen when"
    if "added" in fates and wrapper in ("PSOptimizer", "LocalSGD"):
        yield "cannot take more parameters" if wrapper == "LocalSGD" else "add groups to the optimizer before"

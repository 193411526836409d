"""Every optimizer of timm and of pytorch-optimizer through every wrapper, beside one process. `make optimizers-test`

    pycoll run -n 2 tests/other_optimizers.py [PATTERN ...]

A pair passes if it trains as one process does, or if the wrapper refuses it or warns of it. Of one that
draws random numbers, only equal ranks are required. Optimizers that do not train in one process with a plain loop
are left out. The exit code is 1 if a pair fails.
"""

import collections
import fnmatch
import importlib
import importlib.util
import random
import sys
import types
import warnings
from functools import partial

import numpy as np
import pytorch_optimizer
import torch
from torch import nn

import pycoll
from pycoll.gossip import GossipOptimizer
from pycoll.optim.local import step_gain

step_gain.GAIN = 1.0  # It corrects for the noise between ranks, of which there is none with equal batches.

STEPS = 8
# With "mean" the ranks have different batches. The others equal one process only if all ranks have the same.
WRAPPERS = {
    "distributed": (pycoll.DistributedOptimizer, "mean"),
    "sharded": (pycoll.ShardedOptimizer, "mean"),
    "server": (pycoll.PSOptimizer, "mean"),
    "error_reset": (partial(pycoll.DistributedOptimizer, codec="f32", error_reset=True), "same"),
    "localsgd": (partial(pycoll.LocalSGD, sync_every=2), "same"),
    "gossip": (GossipOptimizer, "same"),
    "diloco": (partial(pycoll.DiLoCo, sync_every=2), "finite"),
    "sparseloco": (partial(pycoll.SparseLoCo, sync_every=2), "finite"),
}


def import_timm_optim():
    """Without timm's models, which need a torchvision that was built for this torch."""
    sys.modules["timm"] = importlib.util.module_from_spec(importlib.util.find_spec("timm"))
    sys.modules["timm.models"] = types.SimpleNamespace(group_parameters=None)
    return importlib.import_module("timm.optim")


def optimizers():
    timm = import_timm_optim()
    for name in timm.list_optimizers():
        yield f"timm.{name}", partial(timm.create_optimizer_v2, opt=name, lr=0.01)
    for name in pytorch_optimizer.get_supported_optimizers():
        yield f"pytorch_optimizer.{name}", partial(pytorch_optimizer.create_optimizer, optimizer_name=name, lr=0.01)


def seed(number):
    random.seed(number), np.random.seed(number), torch.manual_seed(number)


def train(make, wrap, batches, own_seed):
    """Returns the first and the last weights. batches: the seeds of those that this process averages."""
    seed(0)
    model = nn.Sequential(nn.Linear(12, 16), nn.Tanh(), nn.Linear(16, 12)).float()
    first = nn.utils.parameters_to_vector(model.parameters()).detach()
    optimizer = make(model)
    if wrap:
        optimizer = wrap(optimizer, model.named_parameters())
    seed(own_seed)
    try:
        if hasattr(optimizer, "train"):
            optimizer.train()
        for step in range(STEPS):
            optimizer.zero_grad()
            for batch in batches:  # These are the wrappers' sums: SOAP and its kin amplify any other rounding.
                x = torch.randn(32, 12, generator=torch.Generator().manual_seed(2 * step + batch))
                ((model(x) - x).square().mean() / len(batches)).backward()
            optimizer.step()
        if getattr(wrap, "keywords", {}).get("error_reset"):
            model(x)  # The model now has this rank's own weights.
        return first, nn.utils.parameters_to_vector(model.parameters()).detach()
    finally:
        if wrap:
            optimizer.close()


def outcome(comm, make, wrap, kind, references):
    first, wanted, is_random = references["mean" if kind == "mean" else "same"]
    with warnings.catch_warnings():
        warnings.filterwarnings("error", f"{getattr(wrap, 'func', wrap).__name__}:", RuntimeWarning)
        try:
            _, got = train(make, wrap, [comm.rank if kind == "mean" else 0], comm.rank)
        except pycoll.InvalidArgument, RuntimeWarning:
            return "refused"
        except Exception as error:
            return f"raises {type(error).__name__}: {str(error)[:100]}"
    if not got.isfinite().all():
        return "is not finite"
    if kind == "mean" and not torch.equal(*comm.allgather_object(got)):
        return "leaves the ranks with different weights"
    if kind == "finite" or is_random:
        return "trains"
    off = float((got - wanted).norm() / (wanted - first).norm())
    return "trains" if off < 0.05 else f"is off by {off:.2g} of its way"


def main():
    comm, counts, failures = pycoll.init(timeout=20), collections.Counter(), 0
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    for name, make in optimizers():
        if not any(fnmatch.fnmatch(name, pattern) for pattern in sys.argv[1:] or ["*"]):
            continue
        try:
            first, same = train(make, None, [0], 0)
            is_random = not torch.equal(same, train(make, None, [0], 1)[1])
            references = {"same": (first, same, is_random), "mean": (*train(make, None, [0, 1], 0), is_random)}
        except Exception:
            references = None
        if not references or not same.isfinite().all() or torch.equal(first, same):
            counts["left out"] += 1
            continue
        counts["optimizers"] += 1
        for wrapper, (wrap, kind) in WRAPPERS.items():
            results = set(comm.allgather_object(outcome(comm, make, wrap, kind, references)))
            passes = results in ({"trains"}, {"refused"})
            counts[f"{wrapper} {min(results) if passes else 'fails'}"] += 1
            failures += not passes
            if not passes and comm.rank == 0:
                print(f"{name}{' (random)' * is_random} in {wrapper}: {'; '.join(sorted(results))}", flush=True)
    if comm.rank == 0:
        print(", ".join(f"{what}: {count}" for what, count in sorted(counts.items())))
    comm.barrier()
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())

"""The ways in which ranks average, by their names on the command line. Any other name is a codec of pycoll's hook."""

from torch.distributed.algorithms.ddp_comm_hooks import debugging_hooks, default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

import pycoll
import pycoll.torch
from pycoll.codec.low_rank import rank_within

from .train import Plan, Training

SILENT, DENSE, BF16, SPARSELOCO, AUTO = "silent", "nccl", "bf16", "sparseloco", "auto"
POWERSGD, ONE_BUCKET = "powersgd:", ",one-bucket"  # as in powersgd:4,one-bucket
POWERSGD_DENSE_STEPS = 2  # the fewest that torch allows with error feedback
LOW_RANK_BITS = 0.25
LOW_RANK = f"lowrank:{LOW_RANK_BITS}"


def same_rank(plan: Plan) -> int:
    """The one rank at which PowerSGD's factors have as many elements as those of LOW_RANK, whose ranks vary."""
    shapes = [tuple(each.shape) for each in plan.make_model("meta").parameters() if each.ndim == 2]
    return round(sum(rank_within(LOW_RANK_BITS, shape) * sum(shape) for shape in shapes) / sum(map(sum, shapes)))


def powersgd(rank: int, device: str) -> list[str]:
    """One bucket batches the most matrices, and DDP's buckets overlap the backward pass. Over Gloo, those can hang."""
    return [f"{POWERSGD}{rank}{ONE_BUCKET}", *([f"{POWERSGD}{rank}"] if device == "cuda" else [])]


def distribute(training: Training, method: str) -> None:
    if method == SPARSELOCO:
        training.optimizer = pycoll.SparseLoCo(training.optimizer, training.net.named_parameters())
        training.clip = training.optimizer.clip_grad_norm_
        return
    model = DistributedDataParallel(training.net, bucket_cap_mb=1 << 14 if method.endswith(ONE_BUCKET) else None)
    if method == SILENT:
        model.register_comm_hook(None, debugging_hooks.noop_hook)
    elif method == BF16:
        model.register_comm_hook(None, default_hooks.bf16_compress_hook)
    elif method.startswith(POWERSGD):
        rank = int(method.removeprefix(POWERSGD).removesuffix(ONE_BUCKET))
        state = powerSGD_hook.PowerSGDState(None, rank, POWERSGD_DENSE_STEPS, batch_tensors_with_same_shape=True)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif method != DENSE:
        model.register_comm_hook(pycoll.torch.state(method), pycoll.torch.compress_hook)
    training.model = model

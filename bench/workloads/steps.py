"""The workloads. Each builds its model on the default group, and returns a step whose result depends on all ranks."""

from collections.abc import Callable

import torch
import torch.distributed as dist
from harness.steps import SEQUENCE, WIDTH, encoder, training_step
from torch import nn
from torch.distributed import pipelining
from torch.distributed._functional_collectives import all_to_all_single_autograd
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Shard, parallel
from transformers import LlamaConfig, LlamaForCausalLM
from transformers.distributed import DistributedConfig

from .plan import MICROBATCHES, NEW_TOKENS, RANKS

Step = Callable[[], torch.Tensor]
LAYERS = 4
LLAMA = "llama"  # This folder is in the ranks' working directory.


def save_llama(folder: str) -> None:
    """Saves 35 M random parameters, since transformers shards a model while it loads it."""
    torch.manual_seed(0)
    shape = {"hidden_size": 512, "intermediate_size": 1536, "num_hidden_layers": 8, "num_attention_heads": 8}
    LlamaForCausalLM(LlamaConfig(vocab_size=8192, eos_token_id=None, **shape)).save_pretrained(f"{folder}/{LLAMA}")


def tp_decode(rank: int) -> Step:
    """transformers' generate()."""
    model = LlamaForCausalLM.from_pretrained(LLAMA, distributed_config=DistributedConfig(tp_plan="auto"))
    prompt = torch.arange(3, 7)[None]
    settings = {"max_new_tokens": NEW_TOKENS, "output_logits": True, "return_dict_in_generate": True}
    return lambda: model.generate(prompt, do_sample=False, **settings).logits[-1][0]


def tp_step(rank: int) -> Step:
    """DTensor's tensor and sequence parallelism."""
    model = nn.Sequential(*(_mlp() for _ in range(LAYERS)))
    plan = {
        "*.0": parallel.SequenceParallel(),
        "*.1": parallel.ColwiseParallel(input_layouts=Shard(1)),
        "*.3": parallel.RowwiseParallel(output_layouts=Shard(1)),
    }
    # Each rank takes its shards from its own copy: a scatter would leave the bounds with uninitialized weights.
    parallel.parallelize_module(model, init_device_mesh("cpu", (RANKS,)), plan, src_data_rank=None)
    return _training(model, _batch(rank))


def ddp_step(rank: int) -> Step:
    plain, x = _data_parallel(rank)
    model = nn.parallel.DistributedDataParallel(plain)
    if dist.get_backend() == "fake":  # Its futures hold no tensors.
        model.register_comm_hook(None, noop_hook)
    return _training(model, x)


def fsdp_step(rank: int, dtype: torch.dtype | None = None) -> Step:
    (model, x), mesh = _data_parallel(rank), init_device_mesh("cpu", (dist.get_world_size(),))
    for part in (*model, model):
        fully_shard(part, mesh=mesh, mp_policy=MixedPrecisionPolicy(param_dtype=dtype))
    return _training(model, x)


def fsdp_bf16_step(rank: int) -> Step:
    """Parameters are gathered in bfloat16, and gradients are summed in it."""
    return fsdp_step(rank, torch.bfloat16)


def pipeline_step(rank: int) -> Step:
    """The 1F1B schedule."""
    model, x, loss = encoder(LAYERS // RANKS), _batch(rank, MICROBATCHES), nn.functional.mse_loss
    if dist.get_backend() == "fake":  # Stages cannot agree on shapes without messages, so each works by itself.
        return _sgd(model, lambda: [loss(model(part), part).backward() for part in x.split(1)])
    shapes = x[:1].clone().requires_grad_(rank > 0), x[:1].clone().requires_grad_()
    stage = pipelining.PipelineStage(model, rank, RANKS, torch.device("cpu"), *shapes)
    schedule = pipelining.Schedule1F1B(stage, MICROBATCHES, loss_fn=loss)
    return _sgd(model, lambda: schedule.step(target=x) if rank else schedule.step(x))


def moe_step(rank: int) -> Step:
    """Each layer has an expert on each rank. Tokens go there and back in uneven parts."""
    experts = nn.ModuleList([_mlp() for _ in range(LAYERS * RANKS)][rank::RANKS])
    tokens = torch.stack([_batch(source).flatten(0, 1) for source in range(RANKS)])
    # Routes depend on the inputs alone, so that experts have the same loads where nothing is sent.
    routes = (tokens[:, :, :LAYERS] > 0).long()
    loads = (routes == rank).sum(1).T.tolist()

    def backward() -> None:
        x = tokens[rank]
        for expert, route, received in zip(experts, routes[rank].T, loads, strict=True):
            order, sent = route.argsort(stable=True), route.bincount(minlength=RANKS)
            dist.all_to_all_single(torch.empty_like(sent), sent)  # A learned router would need these counts.
            y = expert(all_to_all_single_autograd(x[order], received, sent.tolist(), dist.group.WORLD))
            x = x.index_add(0, order, all_to_all_single_autograd(y, sent.tolist(), received, dist.group.WORLD))
        x.square().mean().backward()

    return _sgd(experts, backward)


def _data_parallel(rank: int) -> tuple[nn.Sequential, torch.Tensor]:
    """A model and its input. Ranks that share cores get few tokens, so that the link limits their step."""
    if dist.get_world_size() == RANKS:
        return encoder(LAYERS), _batch(rank)
    # With so few tokens, a rounding that switches one ReLU would change a whole row of the gradient.
    return encoder(2, "gelu"), _batch(rank, 1)[:, :2]


def _mlp() -> nn.Sequential:
    return nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))


def _batch(rank: int, sequences: int = 4) -> torch.Tensor:
    return torch.randn(sequences, SEQUENCE, WIDTH, generator=torch.Generator().manual_seed(rank))


def _training(model: nn.Module, x: torch.Tensor) -> Step:
    return _sgd(model, lambda: model(x).square().mean().backward())


def _sgd(model: nn.Module, backward: Callable[[], object]) -> Step:
    """The step returns a row of the first matrix's gradient, which is computed last."""
    train = training_step(torch.optim.SGD(model.parameters(), lr=0.01), backward)

    def step() -> torch.Tensor:
        train()
        gradient = next(parameter.grad for parameter in model.parameters() if parameter.dim() == 2)
        return (gradient.to_local() if isinstance(gradient, DTensor) else gradient)[0]

    return step

"""Popular ways to train, each as a small script that knows nothing of pycoll. scripts.py runs them."""

import os
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

STEPS, COUNTED, WIDTH, WORDS = 24, 8, 256, 512
sent: list[int] = []


def end_step(model: nn.Module) -> None:
    """After the last one, rank 0 prints the bytes that its host has sent in each of the latest."""
    sent.append(int(Path("/proc/self/net/dev").read_text().partition("eth0:")[2].split()[8]))
    if len(sent) == STEPS:
        weights = [each.full_tensor() if hasattr(each, "full_tensor") else each for each in model.parameters()]
        own = torch.stack([each.detach().double().sum() for each in weights])
        dist.broadcast(first := own.clone(), 0)
        if not own.equal(first):
            raise RuntimeError("the ranks' weights differ, or are not numbers")
        if dist.get_rank() == 0:
            print(f"\n{(sent[-1] - sent[-1 - COUNTED]) // COUNTED} bytes a step", flush=True)


def mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))


def error_of(model: Any) -> Any:
    x = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(100 * len(sent) + dist.get_rank()))
    return (model(x) - x).square().mean()


def train(model: Any, backward: Callable[[], object] | None = None, optimizer: Any = None) -> None:
    optimizer = optimizer or torch.optim.AdamW(model.parameters())
    for _ in range(STEPS):
        optimizer.zero_grad()
        backward() if backward else error_of(model).backward()
        optimizer.step()
        end_step(model)


def gpt() -> None:
    """As nanoGPT: tied embeddings, accumulation and clipping."""
    block = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, bias=False)
    net = nn.Sequential(nn.Embedding(WORDS, WIDTH), block, nn.Linear(WIDTH, WORDS, bias=False))
    net[0].weight = net[2].weight
    model = DistributedDataParallel(net)
    torch.manual_seed(dist.get_rank())

    def backward() -> None:
        for model.require_backward_grad_sync in False, True:
            tokens = torch.randint(WORDS, (17,))
            nn.functional.cross_entropy(model(tokens[:-1]), tokens[1:]).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)

    train(model, backward)


def convolutions() -> None:
    """As timm: BatchNorm, channels_last, and SGD with momentum."""
    widths = (3, 64), (64, 128), (128, 256)
    net: Any = nn.Sequential(*(nn.Sequential(nn.Conv2d(a, b, 3, 2), nn.BatchNorm2d(b), nn.ReLU()) for a, b in widths))
    model = DistributedDataParallel(net.to(memory_format=torch.channels_last))
    torch.manual_seed(dist.get_rank())
    optimizer = torch.optim.SGD(model.parameters(), 0.01, 0.9)
    train(model, lambda: model(torch.randn(4, 3, 16, 16)).mean().backward(), optimizer)


def trainer(dtype: torch.dtype = torch.float32, *, lora: bool = False) -> None:
    """Hugging Face's Trainer, on which TRL's sft.py is built."""
    import peft
    import transformers as hf

    sizes = {"hidden_size": WIDTH, "intermediate_size": 2 * WIDTH, "num_hidden_layers": 1, "num_attention_heads": 4}
    model: Any = hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=WORDS, **sizes)).to(dtype)
    more = {"gradient_accumulation_steps": 2, "gradient_checkpointing": True} if lora else {}
    if lora:
        model = peft.get_peft_model(model, peft.LoraConfig(r=32, target_modules="all-linear", task_type="CAUSAL_LM"))

    class Counting(hf.TrainerCallback):
        def on_step_end(self, *_: Any, **__: Any) -> None:
            end_step(model)

    data = [{"input_ids": row, "labels": row} for row in torch.randint(WORDS, (256, 8))]
    settings = {"max_steps": STEPS, "per_device_train_batch_size": 1, "save_strategy": "no", "disable_tqdm": True}
    with tempfile.TemporaryDirectory() as folder:
        arguments = hf.TrainingArguments(folder, use_cpu=True, ddp_backend="gloo", **settings, **more)
        hf.Trainer(model, arguments, train_dataset=data, callbacks=[Counting()]).train()


def accelerate() -> None:
    from accelerate import Accelerator

    accelerator, net = Accelerator(cpu=True), mlp()
    model, optimizer = accelerator.prepare(net, torch.optim.AdamW(net.parameters()))
    train(model, lambda: accelerator.backward(error_of(model)), optimizer)


def ddp() -> None:
    train(DistributedDataParallel(mlp()))


def gan() -> None:
    generator, critic = DistributedDataParallel(mlp()), DistributedDataParallel(mlp())
    optimizer = torch.optim.AdamW(critic.parameters())

    def backward() -> None:
        optimizer.zero_grad()
        error_of(critic).backward()
        optimizer.step()
        error_of(lambda x: critic(generator(x))).backward()

    train(generator, backward)


def spawned(_: int) -> None:
    dist.init_process_group("gloo")
    ddp()
    dist.destroy_process_group()


def lightning() -> None:
    import lightning as pl

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = mlp()

        def training_step(self, *_: Any) -> Any:
            return error_of(self.net)

        def on_train_batch_end(self, *_: Any) -> None:
            end_step(self)

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    runner = pl.Trainer(accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", max_steps=STEPS, barebones=True)
    runner.fit(Module(), range(STEPS))


def constant_buffers() -> None:
    """As minimind, whose rotary tables are as large as its weights."""
    net = mlp()
    net.register_buffer("table", torch.arange(500_000).cos(), persistent=False)
    train(DistributedDataParallel(net))


def zero_redundancy() -> None:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DistributedDataParallel(mlp())
    train(model, optimizer=ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW))


def own_hook() -> None:
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

    model = DistributedDataParallel(mlp())
    model.register_comm_hook(None, fp16_compress_hook)
    train(model)


def fsdp(*shape: int) -> None:
    from torch.distributed.fsdp import fully_shard

    mesh = dist.device_mesh.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])
    train(fully_shard(nn.Sequential(fully_shard(mlp(), mesh=mesh), mlp()), mesh=mesh))


def deepspeed() -> None:
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed as ds

    net, config = mlp(), {"train_micro_batch_size_per_gpu": 8, "zero_optimization": {"stage": 2}}
    engine = ds.initialize(model=net, optimizer=torch.optim.AdamW(net.parameters()), config=config)[0]
    for _ in range(STEPS):
        engine.backward(error_of(engine))
        engine.step()
        end_step(net)


def by_hand() -> None:
    model = mlp()

    def backward() -> None:
        error_of(model).backward()
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad)

    train(model, backward)


def sharding_by_hand() -> None:
    """As nanochat's optimizer, which scatters gradients and gathers weights by itself."""
    model = mlp()
    for _ in range(STEPS):
        model.zero_grad()
        error_of(model).backward()
        for parameter in model.parameters():
            own = parameter.data.chunk(dist.get_world_size())[dist.get_rank()]
            dist.reduce_scatter_tensor(gradient := torch.empty_like(own), parameter.grad)
            dist.all_gather_into_tensor(parameter.data, own - 0.1 * gradient)
        end_step(model)


# These start their process group by themselves.
FRAMEWORKS: dict[str, Callable[[], object]] = {
    "trainer": trainer,
    "trainer-lora": partial(trainer, lora=True),
    "trainer-bfloat16": partial(trainer, torch.bfloat16),
    "accelerate": accelerate,
    "lightning": lightning,
    "spawn": partial(torch.multiprocessing.spawn, spawned),
    "deepspeed": deepspeed,
}
LOOPS = ddp, gpt, convolutions, gan, constant_buffers, zero_redundancy, own_hook, by_hand, sharding_by_hand
WAYS = {each.__name__.replace("_", "-"): each for each in LOOPS} | FRAMEWORKS
WAYS |= {"fsdp": partial(fsdp, 2), "hsdp": partial(fsdp, 2, 2)}

if __name__ == "__main__":
    torch.manual_seed(0)
    if sys.argv[1] not in FRAMEWORKS:
        dist.init_process_group("gloo")
    WAYS[sys.argv[1]]()
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()

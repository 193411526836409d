"""What is measured, by the names of the result file and the titles of tables and plots."""

from typing import NamedTuple

RANKS = 2  # Only DDP and FSDP2 also run on more.
NEW_TOKENS = 16
MICROBATCHES = 8

WORKLOADS = {
    "tp_decode": "tensor-parallel decoding",
    "tp_step": "tensor-parallel step",
    "ddp_step": "DDP step",
    "fsdp_step": "FSDP2 step",
    "fsdp_bf16_step": "FSDP2 step, bfloat16",
    "pipeline_step": "pipeline step",
    "moe_step": "expert-parallel step",
}
FSDP = ("fsdp_step", "fsdp_bf16_step")


class Setting(NamedTuple):
    title: str
    hosts: int = 1
    rate: str = "none"
    ranks: int = RANKS
    # Where the link is not the limit, a step in bfloat16 would time how the processor emulates that type.
    workloads: tuple[str, ...] = tuple(name for name in WORKLOADS if name != "fsdp_bf16_step")


# Gloo has no transport over shared memory, so it uses TCP on loopback in the first two.
SETTINGS = {
    "shm": Setting("one host, shared memory"),
    "tcp": Setting("one host, TCP"),
    "hosts": Setting("two hosts, 1 Gbit/s", 2, "1gbit"),
    "2x2": Setting("two hosts of 2 ranks, 100 Mbit/s", 2, "100mbit", 4, ("ddp_step", *FSDP)),
    "2x4": Setting("two hosts of 4 ranks, 100 Mbit/s", 2, "100mbit", 8, ("ddp_step", *FSDP)),
}
# The keys are backends of torch.distributed.
CONTESTANTS = {"gloo": "Gloo", "pycoll": "pycoll", "barriers": "barriers only", "fake": "nothing sent"}

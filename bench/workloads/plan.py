"""What is measured, by the names of the result file and the titles of tables and plots."""

RANKS = 2
NEW_TOKENS = 16
MICROBATCHES = 8

WORKLOADS = {
    "tp_decode": "tensor-parallel decoding",
    "tp_step": "tensor-parallel step",
    "ddp_step": "DDP step",
    "fsdp_step": "FSDP2 step",
    "pipeline_step": "pipeline step",
    "moe_step": "expert-parallel step",
}
# Gloo has no transport over shared memory, so it uses TCP on loopback in the first two.
SETTINGS = {"shm": "one host, shared memory", "tcp": "one host, TCP", "hosts": "two hosts, 1 Gbit/s"}
# The keys are backends of torch.distributed.
CONTESTANTS = {"gloo": "Gloo", "pycoll": "pycoll", "barriers": "barriers only", "fake": "nothing sent"}

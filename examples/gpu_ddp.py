"""DistributedDataParallel as it is written for NCCL, with one process for each GPU. It does not import pycoll.

    PYCOLL_CODEC=int8 torchrun --nnodes 2 --nproc-per-node 2 --rdzv-backend c10d --rdzv-endpoint gpu1:29400 gpu_ddp.py

Run that on both machines, which need pycoll's CUDA kernels. Rank 0 logs that DDP compresses its gradients, and prints a
falling loss. For each bucket, the GPUs of a machine first add their gradients exactly, and only these sums are encoded.
pycoll carries all data with TLS, unless PYCOLL_KEEP_NCCL=1 leaves it to NCCL. PYCOLL_CODEC=auto chooses the codec.
"""

import os

import torch
import torch.distributed as dist
from torch import nn

dist.init_process_group("nccl")
device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)

torch.manual_seed(0)
teacher = torch.randn(64, 10, device=device)
net = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10)).to(device)
model = nn.parallel.DistributedDataParallel(net, device_ids=[device])
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)

torch.manual_seed(1 + dist.get_rank())
for step in range(1, 21):
    x = torch.randn(128, 64, device=device)
    loss = nn.functional.cross_entropy(model(x), (x @ teacher).argmax(1))
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if step % 10 == 0 and dist.get_rank() == 0:
        print(f"step {step}: loss {loss.item():.2f}")
dist.destroy_process_group()

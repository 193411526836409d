"""Each rank multiplies with other instructions and threads, and "lowrank" still gives all the same gradients."""

import os

RANK = int(os.environ["OMPI_COMM_WORLD_RANK"])
if RANK == 1:
    os.environ.update(ATEN_CPU_CAPABILITY="default", MKL_CBWR="COMPATIBLE")

import platform  # noqa: E402

import torch  # noqa: E402

import pycoll  # noqa: E402

torch.set_num_threads(2 if RANK == 2 else 1)
torch.set_flush_denormal(RANK == 2)
torch.set_float32_matmul_precision("medium" if RANK == 2 else "highest")
comm = pycoll.init()


def are_equal(x):
    return all(x.equal(each) for each in comm.allgather_object(x.clone()))


square = comm.broadcast_object(torch.randn(300, 300))
assert platform.machine() != "x86_64" or not are_equal(square @ square), "the ranks multiply with the same bits"

torch.manual_seed(0)
net = torch.nn.Sequential(
    torch.nn.Embedding(500, 96), torch.nn.Linear(96, 400), torch.nn.Tanh(), torch.nn.Linear(400, 96)
)
# With this rate, every processor's update has the same bits. Those of most optimizers differ, also without a codec.
optimizer = pycoll.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.5), comm=comm, codec="lowrank:0.5")
torch.manual_seed(RANK)
losses = []
for _ in range(200 if os.environ.get("PYCOLL_TEST_FULL") else 40):
    optimizer.zero_grad()
    (loss := (net(torch.randint(500, (32,))) - 1).square().mean()).backward()
    optimizer.step()
    losses.append(loss.item())
assert all(are_equal(each.grad) and are_equal(each.detach()) for each in net.parameters())
assert losses[-1] < losses[0] / 4

"""A 1F1B pipeline of two stages, each sharded over two ranks by tensor parallelism. The mesh starts the group."""

import task
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("pipeline", "tensor"))
index = mesh.get_local_rank("pipeline")
model = parallelize_module(task.network(index), mesh["tensor"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
stage = PipelineStage(model, index, 2, torch.device("cpu"), group=mesh.get_group("pipeline"))
schedule = Schedule1F1B(stage, 4, loss_fn=torch.nn.functional.mse_loss)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for x, y in torch.utils.data.DataLoader(task.samples(), batch_size=16):
    optimizer.zero_grad()
    if index == 0:
        schedule.step(x)
    else:
        schedule.step(target=y)
    optimizer.step()
task.save(parameters=task.flat(parameter.full_tensor() for parameter in model.parameters()))
torch.distributed.destroy_process_group()

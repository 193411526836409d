"""Ray Train's TorchTrainer with two workers."""

import os

import ray
import task
import torch
from ray.train import RunConfig, ScalingConfig
from ray.train.torch import TorchTrainer, prepare_data_loader, prepare_model


def train():
    model = prepare_model(task.network(ray.train.get_context().get_world_rank()))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for x, y in prepare_data_loader(torch.utils.data.DataLoader(task.samples(), batch_size=8)):
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
    task.save(loss=loss, parameters=task.flat(model.parameters()))
    ray.train.report({"loss": loss.item()})


ray.init(num_cpus=2, include_dashboard=False, object_store_memory=100 << 20)
TorchTrainer(train, scaling_config=ScalingConfig(num_workers=2), run_config=RunConfig(storage_path=os.getcwd())).fit()
ray.shutdown()

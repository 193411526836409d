"""Lightning, Accelerate or Trainer trains on two hosts of two ranks, and prints where it believes that it runs."""

import sys

import task
import torch

model = task.network(0)


def with_lightning():
    import lightning

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = model

        def training_step(self, batch):
            return torch.nn.functional.mse_loss(self.network(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(accelerator="cpu", devices=2, num_nodes=2, strategy="ddp", max_epochs=1, **quiet)
    trainer.fit(Regression(), torch.utils.data.DataLoader(task.samples(), batch_size=4))
    assert trainer.node_rank == trainer.global_rank // 2
    return trainer.global_rank, trainer.local_rank, trainer.world_size


def with_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    batches = torch.utils.data.DataLoader(task.samples(), batch_size=4)
    network, optimizer, batches = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), batches)
    for x, y in batches:
        optimizer.zero_grad()
        accelerator.backward(torch.nn.functional.mse_loss(network(x), y))
        optimizer.step()
    return accelerator.process_index, accelerator.local_process_index, accelerator.num_processes


def with_trainer():
    from transformers import Trainer, TrainingArguments

    class Regression(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.network = model

        def forward(self, x, labels):
            return {"loss": torch.nn.functional.mse_loss(self.network(x), labels)}

    quiet = {"report_to": "none", "save_strategy": "no", "disable_tqdm": True}
    arguments = TrainingArguments("checkpoints", use_cpu=True, max_steps=4, per_device_train_batch_size=4, **quiet)
    Trainer(Regression(), arguments, train_dataset=[{"x": x, "labels": y} for x, y in task.samples()]).train()
    return arguments.process_index, arguments.local_process_index, arguments.world_size


place = {"lightning": with_lightning, "accelerate": with_accelerate, "transformers": with_trainer}[sys.argv[1]]()
weights, first = task.flat(model.parameters()), task.flat(task.network(0).parameters())
assert not weights.equal(first), "nothing was trained"
print("place:", *place, "weights:", weights.double().sum().item())
torch.distributed.destroy_process_group()

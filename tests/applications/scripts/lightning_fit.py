"""Lightning starts a second rank itself, trains with DDP, averages a metric and saves checkpoints."""

import lightning
import task
import torch
from lightning.pytorch.plugins.environments import LightningEnvironment


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = task.network(0)

    def training_step(self, batch):
        loss = torch.nn.functional.mse_loss(self.network(batch[0]), batch[1])
        self.log("loss", loss, sync_dist=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


model = Regression()
cluster = LightningEnvironment()  # Otherwise Lightning initializes MPI wherever mpi4py is installed.
trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=2, logger=False, plugins=cluster)
trainer.fit(model, torch.utils.data.DataLoader(task.samples(), batch_size=8))
task.save(loss=trainer.callback_metrics["loss"], parameters=task.flat(model.parameters()))

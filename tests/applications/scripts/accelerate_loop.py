"""A training loop of Accelerate, with gradient accumulation, and gathers of tensors and objects."""

import task
import torch
from accelerate import Accelerator
from accelerate.utils import gather_object

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
model = task.network(accelerator.process_index)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
batches = torch.utils.data.DataLoader(task.samples(), batch_size=4, shuffle=True)
model, optimizer, batches = accelerator.prepare(model, optimizer, batches)
outputs = []
for x, y in batches:
    with accelerator.accumulate(model):
        output = model(x)
        loss = torch.nn.functional.mse_loss(output, y)
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
    outputs.append(accelerator.gather_for_metrics(output.detach()))
task.save(outputs=task.flat(outputs), losses=gather_object([loss.item()]), parameters=task.flat(model.parameters()))
accelerator.end_training()

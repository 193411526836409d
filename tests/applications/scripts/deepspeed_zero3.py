"""DeepSpeed trains with ZeRO stage 3, and saves and loads a checkpoint."""

import deepspeed
import task
import torch

deepspeed.init_distributed()
rank = torch.distributed.get_rank()
model = task.network(rank)
config = {
    "train_micro_batch_size_per_gpu": 8,
    "gradient_clipping": 1.0,
    # By default parameters as small as these would stay whole on every rank.
    "zero_optimization": {"stage": 3, "stage3_param_persistence_threshold": 0, "reduce_bucket_size": 5000},
}
engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters(), lr=0.01), config=config)
losses = []
for x, y in torch.utils.data.DataLoader(task.samples(), batch_size=16):
    losses.append(torch.nn.functional.mse_loss(engine(x[rank::2]), y[rank::2]))
    engine.backward(losses[-1])
    engine.step()
engine.save_checkpoint("checkpoints")
engine.load_checkpoint("checkpoints")
deepspeed.comm.monitored_barrier()
with deepspeed.zero.GatheredParameters(list(model.parameters())):
    task.save(losses=task.flat(losses), parameters=task.flat(model.parameters()))
torch.distributed.destroy_process_group()

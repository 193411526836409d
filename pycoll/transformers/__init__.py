"""Hugging Face's Trainer with pycoll's optimizers, in one line.

    trainer = Trainer(model, args, train_dataset=data)
    pycoll.transformers.distribute(trainer, codec="int8")  # or: distribute(trainer, pycoll.DiLoCo, sync_every=30)
    trainer.train()

See docs/reference/torch.md.
"""

from .trainer import distribute

__all__ = ["distribute"]

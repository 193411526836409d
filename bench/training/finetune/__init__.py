"""The time that an ordinary DDP script takes to fine-tune a pretrained model to the dense loss."""

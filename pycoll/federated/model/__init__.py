"""How TorchClients handles a torch model and its data. These modules import torch, so they are loaded on first use."""

"""How TorchClients handles a torch model and its data. These modules import torch, so they are loaded on first use.

Rounds see only a flat array. These modules map a model to that array, so that privacy, codecs and secure sums cover
all that leaves a client. Running statistics come last in the array. They bypass codecs, because a variance would round
the weights of its block to zero. A variance that would not be positive keeps its last value.
"""

"""How TorchClients handles a torch model and its data. These modules import torch, so they are loaded on first use.

Rounds see only a flat array. These modules map a model to that array, so that privacy, codecs and secure sums cover all
that leaves a client. Running statistics come last in the array. They bypass codecs, because a large variance would make
the weights in its quantization block round to zero. A variance that an update would make zero or negative keeps its
last value.
"""

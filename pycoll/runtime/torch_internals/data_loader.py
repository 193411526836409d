"""Finds the DataLoader that iterates over a sampler. Does not import torch."""

import sys
from types import FrameType
from typing import Any

from . import unsupported


def calling_loader(sampler: object, caller: FrameType) -> Any:
    """Returns the DataLoader whose iterator is calling ``iter(sampler)`` in the frame `caller`, or None."""
    module = sys.modules.get("torch.utils.data.dataloader")
    if module is None or caller.f_globals is not vars(module):
        return None
    loader = caller.f_locals.get("loader")
    if loader is None:
        raise unsupported("inspect the DataLoader", "a resumed run would skip prefetched batches")
    if isinstance(loader, module.DataLoader) and (loader.batch_sampler is sampler or loader.sampler is sampler):
        return loader
    return None

"""Which worker takes over which saved residuals, also where the workers or the mode have changed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from ..optim.checkpoint import warn_of_loss, warn_of_residuals
from .settings import Settings


def heir_of(rank: int, workers: Sequence[int]) -> int:
    """The worker that takes over what `rank` has saved."""
    return rank if rank in workers else workers[rank % len(workers)]


def inherited(
    saved: Sequence[Mapping[str, Any]], are_all: bool, rank: int, workers: Sequence[int], settings: Settings
) -> dict[str, torch.Tensor]:
    """The residuals of worker `rank` by name, weighted so that the model is owed what it was: their mean over workers
    in mode sync, and otherwise their sum. Warns of what is lost.

    are_all: `saved` has every worker's checkpoint. Layouts 1 and 2 do not name the workers, so a single one of these
    counts as a checkpoint of the present ones.
    """
    if not any(each["residuals"] for each in saved):
        return {}
    if settings.codec is None:
        warn_of_loss("ParameterServer", rank, "drops the saved residuals, because it has no codec")
        return {}
    by_rank = {each["rank"]: each["residuals"] for each in saved}
    before = saved[0].get("workers") or (set(by_rank) if are_all else {*by_rank, *workers})
    mine = sorted(old for old in before if heir_of(old, workers) == rank)
    warn_of_residuals("ParameterServer", rank, [old for old in mine if old not in by_rank])
    averages = settings.mode.averages
    weight = (len(workers) if averages else 1) / (len(before) if saved[0].get("averages", averages) else 1)
    total: dict[str, torch.Tensor] = {}
    for old in mine:
        for name, residual in by_rank.get(old, {}).items():
            own = residual.detach().float().cpu() * weight
            total[name] = total[name] + own.reshape(total[name].shape) if name in total else own
    return total

"""Warns if a Trainer runs collectives in every step, which makes ranks wait despite a local-step optimizer."""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from accelerate.data_loader import DataLoaderDispatcher
from accelerate.utils import recursively_apply

from ..base.logger import level_of_program

_WARN_AFTER_STEPS = 3  # consecutive steps, since the first step of an epoch may broadcast a random state


def known_causes(trainer: Any) -> list[str]:
    """Returns the settings that make this Trainer communicate in every step, each with its remedy."""
    causes = []
    if isinstance(trainer.callback_handler.train_dataloader, DataLoaderDispatcher):
        causes.append(
            "rank 0 broadcasts every batch: if all ranks can read the same data, pass "
            'TrainingArguments(accelerator_config={"dispatch_batches": False})'
        )
    if trainer.args.include_num_input_tokens_seen != "no":
        causes.append('tokens are counted over ranks: pass TrainingArguments(include_num_input_tokens_seen="no")')
    return causes


class StepCollectives:
    """Warns once if several steps in a row run collectives on the default process group.

    Collectives for logging, evaluation and saving do not count.
    """

    def __init__(self) -> None:
        self._count_before_step, self._consecutive_steps_with_collectives = _collective_count(), 0

    def begin_step(self) -> None:
        self._count_before_step = _collective_count()

    def end_step(self, trainer: Any) -> None:
        if self._consecutive_steps_with_collectives == _WARN_AFTER_STEPS:
            return
        causes = known_causes(trainer)
        self._consecutive_steps_with_collectives = (
            self._consecutive_steps_with_collectives + 1
            if causes or _collective_count() > self._count_before_step
            else 0
        )
        if self._consecutive_steps_with_collectives == _WARN_AFTER_STEPS:
            other = (
                "the Trainer, a callback or the model runs collectives: if they come from gather_for_metrics, as in "
                "TRL's SFTTrainer, pass local_metrics=True to distribute"
            )
            warnings.warn(
                "distribute: the ranks wait for each other in every step rather than every sync_every steps, because "
                + "; and because ".join(causes or [other]),
                UserWarning,
                level_of_program(),
            )


@contextmanager
def metrics_of_this_rank(accelerator: Any) -> Iterator[None]:
    """Makes gather_for_metrics repeat this rank's values for every rank inside the block.

    This avoids communication, and keeps shapes and magnitudes.
    """
    ranks, gather = accelerator.num_processes, accelerator.gather_for_metrics

    def repeat_tensor(tensor: torch.Tensor) -> torch.Tensor:
        return torch.cat([torch.atleast_1d(tensor.detach())] * ranks)

    def repeat(input_data: Any, use_gather_object: bool = False) -> Any:
        if use_gather_object:
            return list(input_data) * ranks
        try:
            return recursively_apply(repeat_tensor, input_data, error_on_other_type=True)
        except TypeError:  # Accelerate gathers all but tensors as lists of objects.
            return list(input_data) * ranks

    accelerator.gather_for_metrics = repeat if ranks > 1 else gather
    try:
        yield
    finally:
        accelerator.gather_for_metrics = gather


def _collective_count() -> int:
    world: Any = dist.group.WORLD
    try:
        return world._get_sequence_number_for_group()
    except AttributeError, RuntimeError:  # There is no process group, or its backend does not count.
        return 0

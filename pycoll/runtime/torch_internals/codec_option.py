"""Reports to the user what PYCOLL_CODEC does in a script that does not use pycoll itself."""

import atexit
import os
import sys
import weakref
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d
from torch.optim.optimizer import register_optimizer_step_post_hook

from .dynamo import not_compiled

#: The message for a model in which a named codec finds nothing to compress.
NO_MATRIX = "leaves its gradients uncompressed while it trains no matrix of 16- or 32-bit floats of at least 4 KiB"
_STEPS_BEFORE_WARNING = 3  # An optimizer's training has begun after this many steps.
_MIN_ELEMENTS_TO_WARN = 1024  # The option would not compress fewer, such as a learned temperature beside the model.
_reported_topics: set[str] = set()
#: The step count of each optimizer that has stepped. "auto" uses these optimizers to tell what a codec costs.
stepped_optimizers: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()


class Option(NamedTuple):
    """The codec that PYCOLL_CODEC names, with methods that report its effect on stderr."""

    codec: str

    def say(self, sentence: str, topic: str = "") -> None:
        """Writes a message to stderr, unless this process has already written it or one with the same `topic`."""
        if (topic or sentence) not in _reported_topics:
            _reported_topics.add(topic or sentence)
            sys.stderr.write(f"pycoll: PYCOLL_CODEC is {self.codec}: {sentence}\n")

    def say_of_model(self, kind: str, groups: Sequence[Any], sentence: str) -> None:
        """Writes a message about a model, only on the process that is rank 0 in all of the model's process `groups`.

        If each of the groups has only one rank, the job's rank 0 writes it.
        """
        if not any(group.rank() for group in [each for each in groups if each.size() > 1] or [dist.group.WORLD]):
            self.say(f"{kind} {sentence}")

    def say_of_dense_bytes(self, rank: int, sentence: str) -> None:
        """Writes, on rank 0, why most bytes are sent uncompressed. Only the first such explanation is written."""
        if rank == 0:
            self.say(sentence, "dense bytes")


class UseWatch:
    """Warns if rank 0 trains parameters whose gradients PYCOLL_CODEC cannot compress.

    It checks after an optimizer's first steps, and at exit.
    """

    def __init__(self, option: Option) -> None:
        self._option, self._has_model = option, False
        # Each model's parameters by id(), since a weak reference would make Module.to() fail. They map to the number
        # of their trained elements, or to 0 once an optimizer has stepped them.
        self._models: weakref.WeakKeyDictionary[Any, dict[int, int]] = weakref.WeakKeyDictionary()
        self._rank_zero_pid: int | None = None  # this process's id, if it has been rank 0 of a process group
        update = c10d._update_default_pg

        def note_group(group: Any) -> None:
            update(group)
            if group is not None and group.rank() == 0:
                self._rank_zero_pid = os.getpid()

        c10d._update_default_pg = note_group  # type: ignore[assignment]
        register_optimizer_step_post_hook(self._after_step)
        atexit.register(lambda: self._warn_if_uncompressed(0) if self._rank_zero_pid == os.getpid() else None)

    def note_model(self, model: Any, parameters: Iterable[torch.Tensor]) -> None:
        """Registers a DDP or FSDP2 model and the parameters that it averages, so that they cause no warning here."""
        if model not in self._models:
            self._has_model = True
            self._models[model] = {id(each): each.numel() * each.requires_grad for each in parameters}

    @not_compiled
    def _after_step(self, optimizer: Any, *_: Any) -> None:
        if torch.compiler.is_dynamo_compiling():
            return
        stepped_optimizers[optimizer] = steps = stepped_optimizers.get(optimizer, 0) + 1
        if steps > _STEPS_BEFORE_WARNING or (
            dist.get_rank() != 0 if dist.is_initialized() else os.environ.get("RANK") != "0"
        ):
            return
        if type(optimizer).__name__ == "ZeroRedundancyOptimizer":
            self._option.say_of_dense_bytes(
                0,
                "ZeroRedundancyOptimizer broadcasts all weights uncompressed in every step; to compress them, replace "
                'it and DDP with pycoll.ShardedOptimizer(codec="auto", weight_codec="int8")',
            )
        others = self._count_elements_outside_models(optimizer)
        if steps == _STEPS_BEFORE_WARNING:
            self._warn_if_uncompressed(others)

    def _count_elements_outside_models(self, optimizer: Any) -> int:
        """Counts the optimizer's parameter elements that have gradients but are in no model registered by note_model().

        It also marks the optimizer's parameters as stepped. Registered parameters that no optimizer has stepped are
        subtracted from the count, since this optimizer may be stepping copies of them, such as float32 master weights.
        """
        own = {id(each): each for group in optimizer.param_groups for each in group["params"]}
        models = list(self._models.values())
        for counts in models:
            counts.update(dict.fromkeys(counts.keys() & own.keys(), 0))
        others = [own[key] for key in set(own).difference(*models) if own[key].grad is not None]
        # If no optimizer has a model's parameters, this one may step their copies, as in mixed precision by hand.
        return sum(each.numel() for each in others) - sum(sum(counts.values()) for counts in models)

    def _warn_if_uncompressed(self, others: int) -> None:
        if not self._has_model:
            result = "has compressed nothing, since no model has trained"
        elif others >= _MIN_ELEMENTS_TO_WARN:
            result = f"leaves the gradients of {others:,} weights uncompressed, since they have not trained"
        else:
            return
        self._option.say(
            f"the option {result} under DistributedDataParallel or FSDP2 with gradient synchronization, "
            "and pycoll cannot find the gradients of DeepSpeed, FSDP1 or averaging by hand; "
            f'use DistributedDataParallel or FSDP2, or pycoll.DistributedOptimizer(codec="{self._option.codec}")',
            "out of reach",
        )

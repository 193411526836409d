"""PYCOLL_CODEC in a script that knows nothing of pycoll: what its user is told of it."""

from __future__ import annotations

import atexit
import os
import sys
import weakref
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d
from torch.optim.optimizer import register_optimizer_step_post_hook

from .dynamo import not_compiled

_STEPS = 3  # After so many steps of optimizers, training has begun.
_said: set[str] = set()
#: The optimizers of the script's first steps, by which "auto" knows what a codec costs.
stepped_optimizers: weakref.WeakSet[Any] = weakref.WeakSet()


class Option(NamedTuple):
    """The codec that PYCOLL_CODEC names, and the lines that report its effect."""

    codec: str

    def say(self, sentence: str) -> None:
        """Once in a process."""
        self._say(sentence, sentence)

    def say_of_dense_bytes(self, rank: int, sentence: str) -> None:
        """On rank 0, unless another line has said why most bytes travel uncompressed."""
        if rank == 0:
            self._say("dense bytes", sentence)

    def _say(self, topic: str, sentence: str) -> None:
        if topic not in _said:
            _said.add(topic)
            sys.stderr.write(f"pycoll: PYCOLL_CODEC is {self.codec}: {sentence}\n")


class UseWatch:
    """Says if the script trains in a way that the option does not reach: after its first steps, or else at its exit."""

    def __init__(self, option: Option) -> None:
        self._option, self._steps, self._is_settled = option, 0, False
        self._first: int | None = None  # It is the id of this process, if that has been rank 0 of a process group.
        update = c10d._update_default_pg

        def note_group(group: Any) -> None:
            update(group)
            if group is not None and group.rank() == 0:
                self._first = os.getpid()

        c10d._update_default_pg = note_group  # type: ignore[assignment]
        self._hook = register_optimizer_step_post_hook(self._after_step)
        atexit.register(lambda: self._report() if self._first == os.getpid() else None)

    def note_model(self) -> None:
        """Called in each pass of a model that the option reaches, and that gets lines of its own."""
        self._is_settled = True
        if self._steps >= _STEPS:
            self._hook.remove()

    @not_compiled
    def _after_step(self, optimizer: Any, *_: Any) -> None:
        if torch.compiler.is_dynamo_compiling():
            return
        stepped_optimizers.add(optimizer)
        if self._steps >= _STEPS:
            return
        self._steps += 1
        if dist.get_rank() != 0 if dist.is_initialized() else os.environ.get("RANK") != "0":
            return
        if type(optimizer).__name__ == "ZeroRedundancyOptimizer":
            self._option.say_of_dense_bytes(
                0,
                "ZeroRedundancyOptimizer broadcasts all weights uncompressed in every step; to compress them, replace "
                'it and DDP with pycoll.ShardedOptimizer(codec="auto", weight_codec="int8")',
            )
        if self._steps == _STEPS:
            self._report()

    def _report(self) -> None:
        if self._is_settled:
            return
        self._is_settled = True
        self._option.say(
            "the option has compressed nothing, since no model has trained under DistributedDataParallel or FSDP2, "
            "and pycoll cannot find the gradients of DeepSpeed, FSDP1 or averaging by hand; "
            f'use DistributedDataParallel or FSDP2, or pycoll.DistributedOptimizer(codec="{self._option.codec}")'
        )

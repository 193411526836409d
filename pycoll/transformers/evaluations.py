"""Detects repeated evaluations of an unchanged model, which early stopping and schedulers would take for a plateau.

With a local-step optimizer, the evaluated model changes only when the ranks synchronize.
"""

import warnings
from typing import Any

from ..base.logger import level_of_program
from ..optim.local.optimizer import LocalOptimizer


class Evaluations:
    """The scheduled evaluations of one train() with a local-step optimizer."""

    def __init__(self) -> None:
        self.last: list[int] = []  # The step of the last one, and the outer steps before it. Checkpoints have it.
        self._has_warned = False

    def skip_repeated(self, trainer: Any, optimizer: LocalOptimizer) -> None:
        """Cancels the evaluation that is due, if the model is unchanged and the Trainer would act on the result."""
        progress, control = trainer.state, trainer.control
        outer_steps = sum(fragment._rounds - fragment.under_way for fragment in optimizer._fragments)
        if self.last[1:] != [outer_steps] or progress.global_step >= progress.max_steps:
            self.last = [progress.global_step, outer_steps]
            return
        # Early stopping, the schedulers that watch a metric and the choice of the best checkpoint all need this.
        skips = trainer.args.metric_for_best_model is not None
        if skips:
            control.should_evaluate = False
            if control.should_save and (progress.best_global_step or 0) >= self.last[0]:
                progress.best_global_step = progress.global_step  # The evaluated step may have had no checkpoint.
        if not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"distribute: the ranks have not synchronized between the evaluations at steps {self.last[0]} and "
                f"{progress.global_step}, so such evaluations {'are skipped' if skips else 'see the same model'}; "
                "make eval_steps a multiple of sync_every",
                UserWarning,
                level_of_program(),
            )

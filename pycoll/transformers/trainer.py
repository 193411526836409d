"""A Trainer whose optimizer communicates, in place of DistributedDataParallel."""

import functools
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any

import torch
import transformers

from ..errors import Error, InvalidArgument
from ..optim.distributed import DistributedOptimizer
from ..optim.local.optimizer import LocalOptimizer
from ..optim.wrapper import OptimizerWrapper
from . import checkpoint
from .fetching import fetched
from .replica import Replica
from .step_collectives import StepCollectives, known_causes, metrics_of_this_rank

# Callbacks can neither keep the model out of DistributedDataParallel nor write before a checkpoint counts as complete.
_PRIVATE_METHODS = (
    "_finalize_training",
    "_load_optimizer_and_scheduler",
    "_maybe_log_save_evaluate",
    "_run_epoch",
    "_save_checkpoint",
    "_save_optimizer_and_scheduler",
)


def distribute[AnyTrainer](
    trainer: AnyTrainer,
    optimizer: Callable[..., OptimizerWrapper] | None = None,
    *,
    local_metrics: bool = False,
    **options: Any,
) -> AnyTrainer:
    """Makes a ``transformers.Trainer`` train with one of pycoll's optimizers, and returns it. All ranks call it before
    ``train()``.

    The model is not put into DistributedDataParallel. Trainer's checkpoints get a file for each rank, with all that
    ``resume_from_checkpoint`` needs to continue bit for bit. With a local-step optimizer, evaluations and saved models
    have the global parameters of the last synchronization, and the end of training ends the round.

    Args:
        trainer: a Trainer, or an instance of a subclass. Its process group may be of any backend.
        optimizer: ``pycoll.DistributedOptimizer`` (the default), ``pycoll.ShardedOptimizer``, a local-step optimizer
            such as ``pycoll.DiLoCo``, or a function that returns one of them. ``train()`` calls it with the Trainer's
            optimizer, ``model.named_parameters()``, a communicator and `options`. If the Trainer was given one of
            pycoll's optimizers, pass neither this nor options.
        local_metrics: in training steps, ``accelerator.gather_for_metrics`` repeats this rank's values instead of
            communicating. For trainers that call it in every micro-batch only to log the results.
        options: the optimizer's, ``codec="int8"`` for example.

    Raises:
        InvalidArgument: an argument is invalid, or the Trainer uses FSDP, DeepSpeed or tensor parallelism, or it has
            been distributed or has trained on several ranks already.
    """
    _check_arguments(trainer, optimizer, options)
    this: Any = trainer
    this._pycoll = replica = Replica(this.args, functools.partial(optimizer or DistributedOptimizer, **options))
    this._pycoll_local_metrics = local_metrics
    this.__class__ = type(type(this).__name__, (_Overrides, type(this)), {})
    accelerator = this.accelerator
    prepare_optimizer = accelerator.prepare_optimizer

    def wrap_optimizer(given: Any, device_placement: bool | None = None) -> Any:
        wrapper = replica.wrap(given, this.model)
        # Device placement would save and load the state, which is on the parameters' device already.
        return prepare_optimizer(wrapper, device_placement=False)

    def clip_grad_norm_(parameters: Any, max_norm: float, norm_type: float = 2.0) -> torch.Tensor:
        accelerator.unscale_gradients()
        return replica.optimizer.clip_grad_norm_(max_norm, norm_type)

    # This mode keeps device placement, autocast and compilation, and leaves out only the wrapper.
    accelerator.prepare_model = functools.partial(accelerator.prepare_model, evaluation_mode=True)
    accelerator.prepare_optimizer = wrap_optimizer
    accelerator.clip_grad_norm_ = clip_grad_norm_
    return trainer


def _check_arguments(trainer: Any, optimizer: object, options: dict[str, Any]) -> None:
    if not isinstance(trainer, transformers.Trainer):
        raise InvalidArgument(f"distribute: trainer is a {type(trainer).__name__}, wanted a transformers.Trainer")
    if not all(hasattr(trainer, method) for method in _PRIVATE_METHODS):
        raise Error(f"distribute: wanted transformers 5.27 or a compatible release, got {transformers.__version__}")
    got = f"distribute: rank {trainer.args.process_index} got"
    if optimizer is not None and not callable(optimizer):
        raise InvalidArgument(
            f"{got} an optimizer of type {type(optimizer).__name__}, wanted a class such as pycoll.DiLoCo, or a "
            "function that makes one; a codec is passed as codec=..."
        )
    if isinstance(trainer, _Overrides):
        raise InvalidArgument(f"{got} a Trainer that is distributed already, wanted one call for each Trainer")
    if isinstance(trainer.optimizer, OptimizerWrapper) and (optimizer or options):
        raise InvalidArgument(
            f"{got} a Trainer that has a {type(trainer.optimizer).__name__} already, wanted no further arguments"
        )
    shards = (
        "is_fsdp_enabled",
        "is_fsdp_xla_enabled",
        "is_deepspeed_enabled",
        "is_distributed_loading_by_transformers",
    )
    if any(getattr(trainer, name, False) for name in shards) or trainer.get_tp_size() > 1:
        raise InvalidArgument(
            f"{got} a Trainer with FSDP, DeepSpeed or tensor parallelism, wanted one with the whole model on each rank"
        )
    if isinstance(trainer.model_wrapped, torch.nn.parallel.DistributedDataParallel):
        raise InvalidArgument(f"{got} a model in DistributedDataParallel, wanted a Trainer before its first train()")


class _Overrides(transformers.Trainer):
    """The Trainer methods that pycoll overrides.

    It comes before the user's Trainer class in the MRO, so its methods wrap those of a Trainer subclass too.
    """

    _pycoll: Replica
    _pycoll_local_metrics: bool

    def train(self, *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as stack:
            stack.callback(self._pycoll.leave_training)
            resume = args[0] if args else kwargs.get("resume_from_checkpoint")
            if folder := stack.enter_context(fetched(self._pycoll.comm, resume, self.args.output_dir)):
                if args:
                    args = folder, *args[1:]
                else:
                    kwargs["resume_from_checkpoint"] = folder
            self._pycoll_collectives = StepCollectives()
            return super().train(*args, **kwargs)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        self._pycoll.evaluated_parameters = None
        with (
            nullcontext() if self.accelerator.sync_gradients else self._pycoll.optimizer.no_sync(),
            metrics_of_this_rank(self.accelerator) if self._pycoll_local_metrics else nullcontext(),
        ):
            return super().training_step(*args, **kwargs)

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        self._pycoll.prepare_common_model(self.state)
        with self._pycoll.common_model():
            return super().evaluate(*args, **kwargs)

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        self._pycoll.prepare_common_model(self.state)
        with self._pycoll.common_model():
            return super().predict(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> Any:
        with self._pycoll.common_model():  # Not collective: a callback may save on one rank.
            return super().save_model(*args, **kwargs)

    def _run_epoch(self, *args: Any, **kwargs: Any) -> Any:
        self._pycoll.order_launches()  # The data loader may broadcast its random state.
        return super()._run_epoch(*args, **kwargs)

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> Any:
        optimizer = self._pycoll.optimizer
        if isinstance(optimizer, LocalOptimizer):
            if self.control.should_evaluate:
                self._pycoll.evaluations.skip_repeated(self, optimizer)
            if self.args.world_size > 1:
                self._pycoll_collectives.end_step(self)
        # This follows every step. Between machines the wait ends a fragment's overlap, so it is made only if a
        # collective comes before the next step's end.
        if self.control.should_log or known_causes(self):
            self._pycoll.order_launches()
        result = super()._maybe_log_save_evaluate(*args, **kwargs)
        self._pycoll_collectives.begin_step()
        return result

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> Any:
        self._pycoll.prepare_common_model(self.state)
        return super()._save_checkpoint(*args, **kwargs)

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        self._pycoll.end_training()
        return super()._finalize_training(*args, **kwargs)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        checkpoint.save(Path(output_dir), self._pycoll, self.lr_scheduler)

    def _load_optimizer_and_scheduler(self, folder: str | None) -> None:
        if folder is not None:
            checkpoint.load(Path(folder), self._pycoll, self.lr_scheduler)

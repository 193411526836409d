"""One rank's model and optimizer under a Trainer, and the model that all ranks have in common."""

import copy
import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from accelerate.optimizer import AcceleratedOptimizer
from torch.distributed import distributed_c10d as c10d

from ..comm import Communicator, init
from ..errors import InvalidArgument
from ..optim.broadcast import broadcast_model
from ..optim.data_parallel import DataParallelOptimizer
from ..optim.local.optimizer import LocalOptimizer, abandon, wait_for_fragments
from ..optim.modes import has_modes
from ..optim.wrapper import OptimizerWrapper
from ..torch.group import make_group
from .evaluations import Evaluations


class Replica:
    """One rank's model and optimizer under a Trainer.

    args: the TrainingArguments.
    make: creates pycoll's optimizer from the Trainer's optimizer, the named parameters and a communicator.
    """

    optimizer: DataParallelOptimizer | LocalOptimizer  # from wrap() on

    def __init__(self, args: Any, make: Callable[..., OptimizerWrapper]) -> None:
        self.args, self._make_wrapper = args, make
        self._wrapper: OptimizerWrapper | None = None
        self._model: torch.nn.Module | None = None  # while it is trained
        self._may_diverge = False  # this rank's parameters may differ from the others'
        self._state_before_last_sync: dict[str, Any] | None = None
        self.evaluations = Evaluations()
        # These are a schedule-free optimizer's mean parameters, from prepare_common_model() until the next step.
        self.evaluated_parameters: dict[str, torch.Tensor] | None = None

    @functools.cached_property
    def comm(self) -> Communicator:
        """The communicator of the Trainer's ranks. The first use is collective."""
        if self.args.world_size > 1:
            store = dist.PrefixStore("pycoll.trainer", c10d._get_default_store())
            ranks = dist.get_rank(), dist.get_world_size()
            return make_group(store, *ranks, float(self.args.ddp_timeout), "trainer").communicator
        comm = init()
        if comm.size > 1:
            raise InvalidArgument(
                f"distribute: rank {comm.rank} of {comm.size} got a Trainer whose world size is 1, "
                "wanted a distributed one; without GPUs, pass TrainingArguments(use_cpu=True)"
            )
        return comm

    def wrap(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module) -> OptimizerWrapper:
        """Wraps the Trainer's optimizer in pycoll's at the start of train(). Collective.

        `optimizer` may already be wrapped, for example by an earlier train().
        """
        while isinstance(optimizer, AcceleratedOptimizer):
            optimizer = optimizer.optimizer
        if optimizer is self._wrapper and isinstance(optimizer, LocalOptimizer):
            optimizer = optimizer.optimizer  # Its global parameters know nothing of a model that was loaded since.
        comm = self.comm
        _set_mode(optimizer, "train")
        if not isinstance(optimizer, OptimizerWrapper):
            if isinstance(self._wrapper, LocalOptimizer):
                abandon(self._wrapper)
            elif self._wrapper is not None:
                self._wrapper.close()
            optimizer = self._wrapper = self._make_wrapper(optimizer, model.named_parameters(), comm)
        if not isinstance(optimizer, (DataParallelOptimizer, LocalOptimizer)):
            raise InvalidArgument(
                f"distribute: rank {comm.rank} got an optimizer of type {type(optimizer).__name__}, wanted a "
                "DistributedOptimizer, a ShardedOptimizer or a local-step optimizer such as DiLoCo"
            )
        self.optimizer, self._model = optimizer, model
        self.evaluations = Evaluations()
        self._may_diverge = isinstance(optimizer, LocalOptimizer)
        if self._may_diverge:
            self.args.average_tokens_across_devices = False  # Ranks would wait for each other in every step.
        self._broadcast_buffers()
        return optimizer

    def order_launches(self) -> None:
        """On GPUs, waits for a local-step optimizer's background collectives, before the Trainer runs one of its own.

        pycoll orders only its own kernel launches. Ranks could otherwise launch NCCL's kernel and pycoll's in opposite
        orders, and deadlock.
        """
        on_gpus = self._may_diverge and self.args.world_size > 1 and self.args.device.type == "cuda"
        if on_gpus and "cuda:pycoll" not in dist.get_backend_config():
            assert isinstance(self.optimizer, LocalOptimizer)
            wait_for_fragments(self.optimizer)

    def prepare_common_model(self, progress: Any) -> None:
        """Prepares the ranks for an evaluation or a checkpoint. Collective.

        It broadcasts rank 0's buffers. After the last step it also synchronizes a local-step optimizer, so that the
        evaluation or checkpoint sees the final model.

        progress: the Trainer's TrainerState.
        """
        self.order_launches()
        self._broadcast_buffers()
        if self._may_diverge and progress.global_step >= progress.max_steps:
            # A run that resumes with more steps continues the round, like one that had them from the start.
            if self.args.save_strategy != "no" and not self.args.save_only_model:
                state = self.optimizer.state_dict()
                state["pycoll"] = copy.deepcopy(state["pycoll"])  # The inner optimizer's part does not change.
                self._state_before_last_sync = {"optimizer": state, "parameters": copy.deepcopy(self._parameters())}
            self._end_round()
        if self._may_diverge and has_modes(self.optimizer.optimizer) and self.evaluated_parameters is None:
            with self.common_model():
                self.evaluated_parameters = self._mean_parameters()

    def end_training(self) -> None:
        """Gives all ranks the same model. Collective."""
        self._broadcast_buffers()
        self._end_round()
        self.leave_training()

    def leave_training(self) -> None:
        """Drops the training state, so that the model is used as it is from now on."""
        self._model, self._may_diverge, self._state_before_last_sync = None, False, None
        self.evaluated_parameters = None

    @contextmanager
    def common_model(self) -> Iterator[None]:
        """Temporarily gives the model the parameters of the last synchronization, if a local-step optimizer trains it.

        It neither communicates nor changes the course of training.
        """
        if not self._may_diverge:
            yield
            return
        assert isinstance(self.optimizer, LocalOptimizer)
        self._may_diverge = False
        try:
            with self.optimizer.global_parameters(), _eval_mode(self.optimizer.optimizer):
                if self.evaluated_parameters is not None:
                    self.load_parameters(self.evaluated_parameters)
                yield
        finally:
            self._may_diverge = True

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's optimizer state, and the trained parameters if they differ between ranks.

        It copies nothing.
        """
        if self._state_before_last_sync is not None:
            return self._state_before_last_sync
        parameters = self._parameters() if isinstance(self.optimizer, LocalOptimizer) else {}
        return {"optimizer": self.optimizer.state_dict(), "parameters": parameters}

    def load_parameters(self, saved: dict[str, torch.Tensor]) -> None:
        """Overwrites the trained parameters. Raises InvalidArgument if their names or shapes differ."""
        own = self._parameters()
        for name in sorted(own.keys() | saved.keys()):
            wanted, got = (list(each[name].shape) if name in each else "none" for each in (own, saved))
            if wanted != got:
                raise InvalidArgument(
                    f"resume_from_checkpoint: rank {self.comm.rank} wanted {wanted} for the trained parameter "
                    f"'{name}', got {got}"
                )
        for name, parameter in own.items():
            parameter.copy_(saved[name])

    def _parameters(self) -> dict[str, torch.Tensor]:
        assert self._model is not None
        return {name: p.detach() for name, p in self._model.named_parameters() if p.requires_grad}

    def _end_round(self) -> None:
        if self._may_diverge:
            self.optimizer.synchronize()
            self._may_diverge = False
            if has_modes(self.optimizer.optimizer):
                _set_mode(self.optimizer.optimizer, "eval")
                self.load_parameters(self._mean_parameters())

    def _mean_parameters(self) -> dict[str, torch.Tensor]:
        """Returns the mean of the parameters over ranks.

        They differ after a schedule-free optimizer's eval(), which moves them according to each rank's own state.
        """
        means = {name: p.clone(memory_format=torch.contiguous_format) for name, p in self._parameters().items()}
        for dtype in dict.fromkeys(mean.dtype for mean in means.values()):
            self.comm.allreduce([mean for mean in means.values() if mean.dtype == dtype], op="avg")
        return means

    def _broadcast_buffers(self) -> None:
        """Broadcasts rank 0's buffers, as DistributedDataParallel does. Caches, which are not saved, are left alone."""
        if self._model is not None and self.comm.size > 1:
            saved = self._model.state_dict(keep_vars=True)
            broadcast_model(self.comm, (buffer for name, buffer in self._model.named_buffers() if name in saved), 0)


def _set_mode(optimizer: Any, mode: str) -> None:
    if has_modes(optimizer):
        getattr(optimizer, mode)()


@contextmanager
def _eval_mode(optimizer: Any) -> Iterator[None]:
    """Puts a schedule-free optimizer in eval mode inside the block.

    It calls the optimizer's train() on exit. Trainer would do so only in the next step, when the model no longer holds
    the parameters that eval() changed.
    """
    _set_mode(optimizer, "eval")
    try:
        yield
    finally:
        _set_mode(optimizer, "train")

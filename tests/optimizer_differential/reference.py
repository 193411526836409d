"""A script in one process and without pycoll: the workers take turns, and share what DDP or local SGD would."""

import copy
from contextlib import contextmanager

import torch
from torch.nn.utils import get_total_norm

from .replica import Replica


def is_statistic(name):
    return ".running_" in name or name.endswith("num_batches_tracked")


def run_alone(script):
    """The result of each worker that there is at the end."""
    before, after = (ranks - script.has_dedicated_server for ranks in script.ranks)
    period = script.arguments.get("sync_every")
    is_delayed, norms = "delay" in script.arguments and script.clipping != "by hand", {}
    replicas = [Replica(script, 0, 0) for _ in range(before)]
    for replica in replicas:
        replica.begin(0)
    # With a delay: the weights at which each worker takes its gradients, and the share of its own in the trial step.
    trials, shares, means = [None] * before, [1] * before, []
    for step in range(script.steps):
        if script.resume and step == script.resume_at:
            has_own_model = period or script.resume == "snapshot"
            replicas = [copy.deepcopy(replicas[worker % before if has_own_model else 0]) for worker in range(after)]
            for replica in replicas:
                replica.model.zero_grad()  # No checkpoint has the last step's gradients.
                replica.norms = {}
            trials, shares = ([each[worker % before] for worker in range(after)] for each in (trials, shares))
        for worker, replica in enumerate(replicas):
            replica.change_layers(step)
            replica.optimizer.zero_grad(script.set_to_none)
            is_added = any(each[1:] == ("added", step) for each in script.layers)
            with _using(replica, None if is_added else trials[worker]):
                for number in range(len(script.passes)):
                    replica.backward(step, worker, number)
        own = [[p.grad for p in replica.parameters()] for replica in replicas]
        if is_delayed and step:
            trials = [
                _trial_weights(replica, step, share, means) for replica, share in zip(replicas, shares, strict=True)
            ]
        if not period:
            _average_gradients(replicas)
        if is_delayed:
            means = [None if p.grad is None else p.grad.clone() for p in replicas[0].parameters()]
            shares = [min(float(_norm(means) / _norm(gradients)), 1) for gradients in own]
        for replica in replicas:
            replica.clip(step)
            replica.optimizer.step()
            replica.decay_rates()
        for replica, gradients in zip(replicas, own, strict=True) if is_delayed else ():
            for parameter, gradient in zip(replica.parameters(), gradients, strict=True):
                parameter.grad = gradient
            if step in replica.norms:  # Clipping returns the norm of the step before.
                norms[step] = replica.norms[step]
                replica.norms[step] = norms[max(step - 1, 0)]
        if not period or (step + 1) % period == 0 or step + 1 == script.steps:
            _average_weights_and_share_buffers(replicas, averages=bool(period))
    return [replica.result() for replica in replicas]


def _norm(gradients):
    return get_total_norm([each for each in gradients if each is not None])


def _trial_weights(replica, step, share, means):
    """The result of a step with a mix of this worker's own gradients and the last means."""
    trial = copy.deepcopy(replica)
    for parameter, its_copy in zip(replica.parameters(), trial.parameters(), strict=True):
        its_copy.grad = None if parameter.grad is None else parameter.grad.clone()
    for parameter, mean in zip(trial.parameters(), means, strict=False):
        if parameter.grad is not None and mean is not None:
            parameter.grad.lerp_(mean, 1 - share)
    trial.clip(step)
    trial.optimizer.step()
    return [parameter.detach() for parameter in trial.parameters()]


@contextmanager
def _using(replica, weights):
    shared = [parameter.data for parameter in replica.parameters()]
    for parameter, each in zip(replica.parameters(), weights or shared, strict=True):
        parameter.data = each
    yield
    for parameter, each in zip(replica.parameters(), shared, strict=True):
        parameter.data = each


def _average_gradients(replicas):
    for copies in zip(*(replica.parameters() for replica in replicas), strict=True):
        if gradients := [p.grad for p in copies if p.grad is not None]:
            for parameter in copies:
                parameter.grad = sum(gradients) / len(copies)


@torch.no_grad()
def _average_weights_and_share_buffers(replicas, averages):
    for copies in zip(*(replica.parameters() for replica in replicas), strict=True) if averages else ():
        mean = sum(copies) / len(copies)
        for parameter in copies:
            parameter.copy_(mean)
    for replica in replicas[1:]:
        for name, buffer in replica.model.named_buffers():
            if not (averages and is_statistic(name)):  # Local steps do not read these, so only rank 0's matter.
                buffer.copy_(replicas[0].model.get_buffer(name))

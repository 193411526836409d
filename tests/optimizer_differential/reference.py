"""A script in one process and without pycoll: the workers take turns, and share what DDP or local SGD would."""

import copy

import torch

from .replica import Replica


def is_statistic(name):
    return ".running_" in name or name.endswith("num_batches_tracked")


def run_alone(script):
    """The result of each worker that there is at the end."""
    before, after = (ranks - script.has_dedicated_server for ranks in script.ranks)
    period = script.arguments.get("sync_every")
    replicas = [Replica(script, 0, 0) for _ in range(before)]
    for replica in replicas:
        replica.begin(0)
    for step in range(script.steps):
        if script.resume and step == script.resume_at:
            has_own_model = period or script.resume == "snapshot"
            replicas = [copy.deepcopy(replicas[worker % before if has_own_model else 0]) for worker in range(after)]
            for replica in replicas:
                replica.model.zero_grad()  # No checkpoint has the last step's gradients.
                replica.norms = {}
        for worker, replica in enumerate(replicas):
            replica.change_layers(step)
            replica.optimizer.zero_grad(script.set_to_none)
            for number in range(len(script.passes)):
                replica.backward(step, worker, number)
        if not period:
            _average_gradients(replicas)
        for replica in replicas:
            replica.clip(step)
            replica.optimizer.step()
            replica.decay_rates()
        if not period or (step + 1) % period == 0 or step + 1 == script.steps:
            _average_weights_and_share_buffers(replicas, averages=bool(period))
    return [replica.result() for replica in replicas]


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

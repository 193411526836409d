"""Averages gradient matrices that are rotated before they are encoded. Rotations are learned from the averages.

Rotations belong to the reducer and not to the codec, because they need shapes and weights, and do not change the wire
format. Each matrix's rotation is defined by a sketch: a thin matrix that estimates the gradient's leading singular
vectors. The sketches' checksum is sent in the collective's `step` argument, which ranks compare anyway.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from ...comm import Communicator
from ...comm.channel import Channel
from ...errors import MismatchError
from ...runtime.monitor.codec_span import CodecSpan
from .bucket import Bucket
from .feedback_rule import rule_for
from .layout import Layout, stored_shape
from .rotation import DIRECTIONS, Rotation, first_sketch, is_sketch
from .store import View
from .streams import on_stream, stream_of

_ROTATION_UPDATE_INTERVAL = 16  # Rotations change once in so many steps, and more often at the start.
_FIRST_UPDATE_STEPS = (1, 2, 4, 8)


class RotatedMean:
    """Averages the buckets of one layout, rotating each matrix before it is encoded.

    The sketches that define the rotations are stored in the bucket's Feedback.factors, so checkpoints and retries
    include them. Residuals are kept rotated.
    """

    def __init__(self, layout: Layout) -> None:
        self._parameters = list(layout.keys)
        self._sizes = [parameter.numel() for parameter in self._parameters]
        self._shapes = {i: shape for i, p in enumerate(self._parameters) if (shape := matrix_shape(p))}
        self._rotations: dict[int, Rotation] = {}

    def start(self, channel: Channel, bucket: Bucket, encoding: dict[str, Any]) -> RotatedWork:
        """Rotates the gradients, and starts their all-reduce."""
        view, codec, step = bucket.view, encoding["codec"], encoding["step"]
        assert view
        matrices = originals = bucket.matrices
        learns = _updates_rotations(step)
        with CodecSpan("encode", codec):
            if originals[0].dtype != torch.float32:  # The largest rotated elements would overflow float16.
                flat = torch.cat([matrix.view(-1) for matrix in originals]).float()
                bucket, matrices = replace(bucket, gradients=flat), flat.split(self._sizes)
            shaped = {
                i: matrices[i].view(shape) for i, shape in self._shapes.items() if learns or self._rotation(view, i)
            }
            # A rotation spreads errors to elements without a gradient. So a matrix gets none if every rank finds zero
            # weights without a gradient in it, as a mask makes them.
            zeros = {i: found for i in shaped if (found := self._zero_weights(i)) is not None}
            masked = np.array([bool((found & (shaped[i] == 0)).any()) for i, found in zeros.items()], np.uint8)
            checksum = 0
            for i, matrix in shaped.items():
                if rotation := self._rotation(view, i):
                    rotation.apply_(matrix)
                    checksum = (31 * checksum + rotation.checksum) % 2**31
            # A new rotation has spread the residual, but a rank with neighbours on its host sends only a part of it.
            if _updates_rotations(step - 1) and view.residual is not None:
                bound, norm = rule_for(codec).bound, torch.linalg.vector_norm
                for matrix, residual in zip(matrices, view.residual.split(self._sizes), strict=True):
                    matrix.view(-1).add_(residual.masked_fill_(~(norm(residual) <= bound * norm(matrix)), 0))
                view.residual.zero_()
        stream = stream_of(originals[0])

        def finish() -> None:
            masks = {i: found for (i, found), is_masked in zip(zeros.items(), masked, strict=True) if is_masked}
            with on_stream(stream), CodecSpan("decode", codec):
                for i, mean in shaped.items():
                    self._unrotate_and_learn(view, i, mean, masks.get(i), learns=learns)
                if matrices is not originals:
                    for narrow, wide in zip(originals, matrices, strict=True):
                        narrow.view(-1).copy_(wide)

        parts = [channel.allreduce(masked, "min", wait=False)] if zeros else []
        # Ranks compare the steps of their calls, so none can add up gradients that were rotated differently.
        return RotatedWork([*parts, bucket.send(channel, **encoding | {"step": step + (checksum << 32)})], finish)

    def broadcast(self, comm: Communicator, view: View, root: int) -> None:
        """Gives all ranks the rotations of rank `root`. Collective."""
        own = view.feedback.factors["q"]
        sketches = comm.broadcast_object(list(own), root)
        for i in self._shapes:
            if not np.array_equal(sketches[i], own[i]):
                self._set_sketch(view, i, sketches[i])

    def _zero_weights(self, i: int) -> torch.Tensor | None:
        """Returns a mask of parameter i's zero weights, shaped like its gradient's matrix, or None if it has none."""
        weights = self._parameters[i].detach()
        if weights.count_nonzero() == weights.numel():
            return None
        shape = self._shapes[i]
        return (weights == 0).as_strided(shape, (shape[1], 1))

    def _rotation(self, view: View, i: int) -> Rotation | None:
        sketch = view.feedback.factors["q"][i]
        if i not in self._rotations or self._rotations[i].sketch is not sketch:
            if not is_sketch(sketch, *self._shapes[i]):
                return None
            self._rotations[i] = Rotation(sketch, self._shapes[i][0], self._parameters[i].device)
        return self._rotations[i]

    def _residual(self, view: View, i: int) -> torch.Tensor | None:
        residual = view.residual
        return None if residual is None else residual.narrow(0, sum(self._sizes[:i]), self._sizes[i])

    def _unrotate_and_learn(
        self, view: View, i: int, mean: torch.Tensor, mask: torch.Tensor | None, *, learns: bool
    ) -> None:
        if rotation := self._rotation(view, i):
            rotation.undo_(mean)
        if mask is None:
            sketch = None if not learns else rotation.next_sketch(mean) if rotation else first_sketch(mean)
            if sketch is not None:
                self._set_sketch(view, i, sketch)
        elif rotation:
            self._set_sketch(view, i, None)
            mean.masked_fill_(mask, 0)
            if (residual := self._residual(view, i)) is not None:
                residual.masked_fill_(mask.view(-1), 0)

    def _set_sketch(self, view: View, i: int, sketch: Any) -> None:
        """Replaces the rotation of matrix i with that of `sketch`, or with none, and rotates the residual to match."""
        old = self._rotation(view, i)
        view.feedback.factors["q"][i] = sketch
        if (residual := self._residual(view, i)) is not None:
            matrix = residual.float().view(self._shapes[i])
            if old:
                old.undo_(matrix)
            if new := self._rotation(view, i):
                new.apply_(matrix)
            residual.copy_(matrix.view(-1))


class RotatedWork:
    """The pending all-reduces of a rotated bucket, and the function that rotates their result back."""

    def __init__(self, parts: list[Any], finish: Callable[[], None]) -> None:
        self.parts = parts
        self._finish: Callable[[], None] | None = finish

    def wait(self) -> None:
        try:
            for part in self.parts:
                part.wait()
        except MismatchError as error:
            error.args = (f"{error}; steps differ too if ranks have loaded unequal states, or mask other weights",)
            raise
        self.finish()

    def finish(self) -> None:
        """Rotates the result back, once all parts have ended. Later calls do nothing."""
        if finish := self._finish:
            self._finish = None
            finish()


def _updates_rotations(step: int) -> bool:
    return step % _ROTATION_UPDATE_INTERVAL == 0 or step in _FIRST_UPDATE_STEPS


def matrix_shape(parameter: torch.Tensor) -> tuple[int, int] | None:
    """Returns the rows and columns of a gradient as stored in a bucket, or None if rotating it would not pay."""
    shape = stored_shape(parameter)
    return shape if min(shape) > 1 and parameter.numel() >= 4 * DIRECTIONS**2 else None

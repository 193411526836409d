"""Averages the DDP hook's buckets when the process group itself, such as an NCCL group, sends the encoded gradients."""

from typing import Any, cast

import torch

from ...training.gradients.bucket import Bucket
from ...training.gradients.layout import FlatLayout, PartialLayout, RowMajorLayout
from ...training.gradients.store import View
from ..payloads.group_channel import GroupChannel, as_one
from ..work import Work
from .averaging import Gradients, HookAveraging
from .bucket_work import Enqueued


class GroupAveraging(HookAveraging):
    """Enqueues the averaging of each bucket on a side stream, where it overlaps with the backward pass.

    A process group's collective needs one contiguous array. To avoid a copy, a codec that encodes without communicating
    gets DDP's bucket itself. The gradients that stay uncompressed are copied out first, and replaced by zeros.
    """

    @property
    def _channel(self) -> GroupChannel:
        return cast("GroupChannel", self._reducer.channel)

    @property
    def _is_in_place(self) -> bool:
        compression = self._reducer.compression
        return compression is not None and (compression.codec.at(0) or compression.codec).encodes_alone

    def _is_same_on_all_ranks(self, number: int) -> bool:
        return len(set(self._channel.allgather_object(number))) == 1

    def _end_pass(self) -> None:
        if self._is_first_pass:  # The buckets that DDP rebuilds may need far less than its first one.
            self._channel.free_buffers()
        super()._end_pass()

    def _start_whole(self, buffer: torch.Tensor) -> Any:
        return self._reducer.start(Bucket(buffer))

    @torch.no_grad()
    def _start_part(self, number: int, gradients: Gradients, view: View | None) -> list[Any]:
        parts = list(gradients.values())
        with self._connection.side_streams.behind_current(parts[0].device):
            if view and self._is_in_place:
                with as_one(parts) as whole:
                    self._average_in_place(whole, view)
            else:
                for work in super()._start_part(number, gradients, view):
                    work.wait()
        return []

    def _average_in_place(self, whole: torch.Tensor, view: View) -> None:
        layout = cast("FlatLayout | PartialLayout", view.layout)
        gaps = [whole[gap] for gap in (layout.whole if isinstance(layout, PartialLayout) else layout).gaps()]
        if not gaps:
            self._reducer.start(Bucket(whole, view), wait=True)
            return
        exact = torch.cat(gaps)
        work = self._reducer.start(Bucket(exact))
        torch._foreach_zero_(gaps)
        self._reducer.start(Bucket(whole, view), wait=True)
        work.wait()
        torch._foreach_copy_(gaps, list(exact.split([len(gap) for gap in gaps])))
        if view.residual is not None and (places := layout.gaps()):  # Some codecs have no code for zero.
            torch._foreach_zero_([view.residual[gap] for gap in places])

    def _combine(self, works: list[Any], buffer: torch.Tensor) -> Work:
        return Enqueued(buffer, self._connection.side_streams)

    def _make_view(self, parameters: list[torch.Tensor]) -> View:
        """Returns a new View of the error-feedback store for these parameters' residual. Collective.

        With a quantizing codec and several ranks per host, the residual covers only the elements that this rank
        encodes.
        """
        compression, store = self._reducer.compression, self._reducer.store
        if not (compression and self._is_in_place):
            return super()._make_view(parameters)
        whole = RowMajorLayout.among(parameters, compression.takes)
        if compression.codec.is_sparse or not compression.feedback:
            return store.view(whole)
        like, widens = parameters[0].new_empty(1).detach(), compression.residual == "bf16"
        slices = self._channel.slices_for(
            whole.count, like, compression.codec, intra_node=compression.intra_node, widens_residual=widens
        )
        if not slices.has_levels:
            return store.view(whole)
        earlier = store.take_residuals(whole.keys)
        view = store.view(PartialLayout(whole, slices.spans))
        slices.collect(view.arrays["residuals"], whole, earlier)
        return view

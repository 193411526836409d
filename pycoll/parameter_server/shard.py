"""A server's pieces (row ranges) of the parameters, and the optimizer that updates them. Nothing here communicates."""

import copy
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import torch

from ..codec import Codec, decode, encode
from ..optim.parameters.coupling import options_of, rebuild
from ..runtime.monitor.codec_span import CodecSpan, in_codec_span
from .optimizer_state import cut_state
from .partition import Piece, as_rows
from .protocol import Entry, Loaded


class Shard:
    """One server's part of the parameters, as one float32 tensor for each piece, and the optimizer that updates it.

    version: the number of updates so far. With a codec for pulls, a worker gets the encoded difference from its own
    copy of the parameters. The shard tracks that copy bit for bit, so the compression error is part of the next
    difference.
    """

    def __init__(
        self,
        pieces: Iterable[Piece],
        optimizer: torch.optim.Optimizer,
        parameters: Sequence[torch.Tensor],
        workers: Iterable[int],
        codec: Codec | None = None,
    ) -> None:
        self.version = 0
        self.pieces = {piece.index: piece for piece in pieces}
        self._codec = codec
        self.values = {
            i: piece.of(parameters[piece.parameter].detach()).to(torch.float32, copy=True).contiguous()
            for i, piece in self.pieces.items()
        }
        self._optimizer = self._rebuild(optimizer, parameters)
        self._given = [_option_reprs(group) for group in optimizer.param_groups]  # These are the workers' options.
        self._own: list[set[str]] = [set() for _ in self._given]  # These name what the optimizer changes by itself.
        encoded = [i for i, piece in self.pieces.items() if codec is not None and piece.compressed]
        self._held = {worker: {i: self._rows(i, None).copy() for i in encoded} for worker in workers}
        self._pulls = dict.fromkeys(self._held, -1)
        self._collected: dict[int, dict[int, torch.Tensor]] = {}
        self._edits: dict[int, Sequence[tuple[Entry, str]]] = {}
        self._edited: dict[int, set[int]] = {worker: set() for worker in self._held}  # pieces to be sent unencoded

    def _rebuild(self, optimizer: torch.optim.Optimizer, parameters: Sequence[torch.Tensor]) -> torch.optim.Optimizer:
        """Returns an optimizer like the given one over this shard's pieces, with its state cut in the same way."""
        numbers = {id(parameter): i for i, parameter in enumerate(parameters)}
        groups, states = [], {}
        for group in optimizer.param_groups:
            tensors = []
            for parameter in group["params"]:
                for i, piece in self.pieces.items():
                    if piece.parameter == numbers.get(id(parameter)):
                        tensors.append(self.values[i])
                        states[i] = cut_state(optimizer.state.get(parameter, {}), piece, parameter)
            groups.append({**copy.deepcopy(options_of(group)), "params": tensors})
        rebuilt = rebuild(optimizer, groups)
        for i, state in states.items():
            if state:
                rebuilt.state[self.values[i]] = state
        return rebuilt

    @property
    def nbytes(self) -> int:
        """The size of the shard's parameters in bytes."""
        return sum(value.nbytes for value in self.values.values())

    def set_options(self, options: Sequence[dict[str, Any]]) -> None:
        """Sets the options of each parameter group, such as its learning rate, except for those in own_options()."""
        for group, new, own in zip(self._optimizer.param_groups, options, self.own_options(), strict=True):
            group.update(copy.deepcopy(new) | own)
        self._given = [_option_reprs(new) for new in options]

    def own_options(self) -> list[dict[str, Any]]:
        """Returns each parameter group's entries that the optimizer itself has changed, such as a step count."""
        groups = self._optimizer.param_groups
        for group, given, own in zip(groups, self._given, self._own, strict=True):
            own.update(key for key, _ in _option_reprs(group).items() - given.items())
        return [{key: copy.deepcopy(group[key]) for key in own} for group, own in zip(groups, self._own, strict=True)]

    def collect(self, worker: int, entries: Iterable[Entry], tables: Sequence[int]) -> None:
        """Stores a worker's gradients for the next update.

        tables: the indices of the parameters with sparse gradients. Their pieces get an empty sparse gradient if no
        rows were pushed, because optimizers count steps.
        """
        gradients = {
            i: torch.sparse_coo_tensor(
                torch.empty(1, 0, dtype=torch.int64),
                torch.empty(0, *value.shape[1:]),
                value.shape,
                check_invariants=True,
            )
            for i, value in self.values.items()
            if self.pieces[i].parameter in tables
        }
        for entry in entries:
            value = self.values[entry.piece]
            gradient = torch.from_numpy(entry.numbers())
            if entry.rows is None:
                gradients[entry.piece] = gradient.view(value.shape)
            else:
                values = gradient.view(len(entry.rows), *value.shape[1:])
                rows = torch.from_numpy(entry.rows)[None]
                gradients[entry.piece] = torch.sparse_coo_tensor(rows, values, value.shape, check_invariants=True)
        self._collected[worker] = gradients

    def edit(self, worker: int, edits: Sequence[tuple[Entry, str]]) -> None:
        """Stores the pieces that a worker's training script has overwritten. The next update() applies them first.

        The worker must have pulled these pieces since the last update.

        edits: each piece's new values, with the name of the dtype in which the worker had pulled it.
        """
        self._edits[worker] = edits

    def _apply_edits(self) -> None:
        """Writes the values stored by edit() into the shard. If workers edited the same piece, the lowest rank wins.

        Elements that the worker did not change keep their float32 precision, unless it changed over 90% of the piece.
        """
        done = set()
        for worker, edits in sorted(self._edits.items()):
            for entry, dtype in edits:
                i, value = entry.piece, self.values[entry.piece]
                pulled = torch.as_tensor(self._held[worker].get(i, value)).view(value.shape).to(getattr(torch, dtype))
                numbers = torch.from_numpy(entry.wire).view(value.shape)
                if i not in done and (changed := numbers != pulled).any():
                    # A load takes all elements, also those that happen to equal the pulled ones.
                    torch.where(changed | (changed.float().mean() > 0.9), numbers, value, out=value)
                    done.add(i)
        for pieces in self._edited.values():
            pieces.update(done)
        self._edits.clear()

    def update(self) -> None:
        """Steps the optimizer with the mean of the collected gradients, which are summed in the order of ranks.

        A worker without a gradient for a piece counts as zero; a piece without any gradient is left alone.
        """
        if self._edits:
            self._apply_edits()
        count = len(self._collected)
        for i, value in self.values.items():
            gradients = [got[i] for _, got in sorted(self._collected.items()) if i in got]
            if not gradients:
                continue
            total, is_copy = gradients[0], False  # The first gradient is in a worker's memory.
            for gradient in gradients[1:]:
                if is_copy and not total.is_sparse:
                    total += gradient
                else:
                    total = gradient + total if total.is_sparse else total + gradient
                is_copy = True
            if count > 1:
                total = total.div_(count) if is_copy else total / count
            value.grad = total
        if self.values:
            self._optimizer.step()
            self._optimizer.zero_grad(set_to_none=True)
        self._collected.clear()
        self.version += 1

    def read(self, worker: int, wanted: Iterable[tuple[int, np.ndarray | None]]) -> list[Entry]:
        """Returns the parameter values for a worker's pull. Unencoded entries may share the parameters' memory.

        wanted: (piece index, row numbers within the piece) pairs; None stands for all rows.
        """
        entries = []
        self._pulls[worker] += 1
        for i, rows in wanted:
            now = self._rows(i, rows)
            held = self._held[worker].get(i)
            if held is not None and rows is None and i in self._edited[worker]:
                self._edited[worker].remove(i)
                held[:] = now
                held = None
            if held is None or now.size == 0:
                entries.append(Entry(i, rows, now))
                continue
            assert self._codec is not None
            step = self._pulls[worker]
            with CodecSpan("encode", self._codec):
                part = held if rows is None else held[rows]
                wire = encode(now - part, self._codec.at(step), step=step, stream=worker)
            add_difference(held, rows, wire)
            entries.append(Entry(i, rows, wire))
        return entries

    def state(self) -> dict[int, dict[str, Any]]:
        """Returns the optimizer's state of each piece."""
        return {i: dict(self._optimizer.state[v]) for i, v in self.values.items() if v in self._optimizer.state}

    def exact(self, pieces: Iterable[int]) -> list[Entry]:
        """Returns these pieces' values without encoding, as entries that share the parameters' memory."""
        return [Entry(i, None, self._rows(i, None)) for i in pieces]

    def again(self, entries: Iterable[Entry]) -> list[Entry]:
        """Rebuilds the entries of an earlier reply from their Entry.outline(), to answer a request that was sent again.

        Encoded entries are reused, and unencoded ones get the shard's current values.
        """
        return [
            each if each.encoded else Entry(each.piece, each.rows, self._rows(each.piece, each.rows))
            for each in entries
        ]

    def load(self, pieces: Iterable[Loaded], options: Sequence[dict[str, Any]]) -> None:
        """Loads pieces and options from a checkpoint. It assumes that all workers are then sent the exact values."""
        for group, new in zip(self._optimizer.param_groups, options, strict=True):
            for key in options_of(group):
                del group[key]
            group.update(copy.deepcopy(new))
        self._given, self._own = [_option_reprs(new) for new in options], [set() for _ in options]
        for loaded in pieces:
            value = self.values[loaded.piece]
            value.copy_(torch.from_numpy(loaded.numbers).view(value.shape))
            self._optimizer.state.pop(value, None)
            if loaded.state:
                self._optimizer.state[value] = loaded.state
        for held in self._held.values():
            held.update({i: self._rows(i, None).copy() for i in held})

    def _rows(self, index: int, rows: np.ndarray | None) -> np.ndarray:
        value = as_rows(self.values[index])
        numbers = value.numpy().reshape(value.shape[0], -1)
        return numbers if rows is None else numbers[rows]


def _option_reprs(group: dict[str, Any]) -> dict[str, str]:
    return {key: repr(value) for key, value in options_of(group).items()}


@in_codec_span("decode")
def add_difference(held: np.ndarray, rows: np.ndarray | None, wire: np.ndarray) -> None:
    """Adds a decoded difference to its rows of `held`. Server and worker both use it, so that their copies agree."""
    if rows is None:
        decode(wire, held, add=True)
    else:
        part = held[rows]
        decode(wire, part, add=True)
        held[rows] = part

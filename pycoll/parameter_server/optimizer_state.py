"""An optimizer's state in pieces."""

from collections.abc import Sequence
from typing import Any

import torch

from ..optim.sharding.state_parts import Rows, State, assemble, check_parts
from .partition import Piece


def cut_state(state: State, piece: Piece, parameter: torch.Tensor) -> State:
    """A copy of the state that belongs to a piece, in float32 at least. Raises what check_cut raises."""
    rows = Rows(parameter)
    own = assemble([(0, rows.length, state)], rows, piece.begin, piece.end)
    return {key: _at_least_float32(value) for key, value in own.items()}


def check_cut(state: State, piece: Piece, parameter: torch.Tensor) -> None:
    """Raises InvalidArgument for numbers of which a part belongs to the piece, and nobody knows which."""
    rows = Rows(parameter)
    check_parts([(0, rows.length, state)], rows, piece.begin, piece.end)


def join_state(parameter: torch.Tensor, parts: Sequence[tuple[Piece, State]]) -> State:
    """The state of a parameter from that of its pieces. Raises what check_cut raises."""
    rows = Rows(parameter)
    return assemble([(piece.begin, piece.end, state) for piece, state in parts], rows, 0, rows.length)


def _at_least_float32(value: Any) -> Any:
    """As servers compute; torch loads state in the parameter's type."""
    half = isinstance(value, torch.Tensor) and value.is_floating_point() and value.element_size() < 4
    return value.float() if half else value

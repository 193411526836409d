"""Splits a parameter's optimizer state by piece (a range of rows that one server holds), and joins it again."""

from collections.abc import Sequence
from typing import Any

import torch

from ..optim.sharding.state_parts import Rows, State, assemble, check_parts
from .partition import Piece


def cut_state(state: State, piece: Piece, parameter: torch.Tensor) -> State:
    """Returns a copy of a piece's part of the state, in float32 at least. Raises what check_cut raises."""
    rows = Rows(parameter)
    own = assemble([(0, rows.length, state)], rows, piece.begin, piece.end)
    return {key: _at_least_float32(value) for key, value in own.items()}


def check_cut(state: State, piece: Piece, parameter: torch.Tensor) -> None:
    """Raises InvalidArgument if the optimizer state has a value that cannot be split at the piece's rows."""
    rows = Rows(parameter)
    check_parts([(0, rows.length, state)], rows, piece.begin, piece.end)


def join_state(parameter: torch.Tensor, parts: Sequence[tuple[Piece, State]]) -> State:
    """Joins the states of a parameter's pieces into the parameter's state. Raises what check_cut raises."""
    rows = Rows(parameter)
    return assemble([(piece.begin, piece.end, state) for piece, state in parts], rows, 0, rows.length)


def _at_least_float32(value: Any) -> Any:
    """Casts a 16-bit tensor to float32, in which servers compute; torch loads state in the parameter's dtype."""
    half = isinstance(value, torch.Tensor) and value.is_floating_point() and value.element_size() < 4
    return value.float() if half else value

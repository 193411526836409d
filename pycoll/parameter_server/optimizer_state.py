"""Splits a parameter's optimizer state by piece (a range of rows that one server holds), and joins it again."""

from collections.abc import Sequence
from typing import Any

import torch

from ..optim.sharding.state_parts import Rows, State, assemble, check_parts
from .partition import Piece


def cut_state(state: State, piece: Piece, parameter: torch.Tensor) -> State:
    """Returns a copy of the part of a parameter's optimizer state that belongs to the rows of `piece`.

    16-bit tensors are cast to float32. Raises InvalidArgument if the state cannot be split at those rows.
    """
    rows = Rows(parameter)
    own = assemble([(0, rows.length, state)], rows, piece.begin, piece.end)
    return {key: _at_least_float32(value) for key, value in own.items()}


def check_cut(state: State, piece: Piece, parameter: torch.Tensor) -> None:
    """Raises InvalidArgument if the optimizer state has a value that cannot be split at the piece's rows."""
    rows = Rows(parameter)
    check_parts([(0, rows.length, state)], rows, piece.begin, piece.end)


def join_state(parameter: torch.Tensor, parts: Sequence[tuple[Piece, State]]) -> State:
    """Joins the optimizer states of a parameter's pieces (row ranges) into the state of the whole parameter.

    Raises InvalidArgument if the state has a value that cannot be joined by rows.
    """
    rows = Rows(parameter)
    return assemble([(piece.begin, piece.end, state) for piece, state in parts], rows, 0, rows.length)


def _at_least_float32(value: Any) -> Any:
    """Casts a 16-bit tensor to float32, in which servers compute; torch loads state in the parameter's dtype."""
    half = isinstance(value, torch.Tensor) and value.is_floating_point() and value.element_size() < 4
    return value.float() if half else value

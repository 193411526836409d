"""Draws the operands of one step: their type, shapes, layouts and classes, and the reduction."""

import functools
import random
from collections.abc import Callable
from typing import NamedTuple

import torch

from .program import Part, Step
from .tensors import CONTIGUOUS, PERIOD, Spec

FLOATS = ("float32", "float32", "float32", "float64", "float16", "bfloat16")
INTEGERS = ("int64", "int32", "int8", "uint8")
REDUCTIONS = {
    **{"SUM": torch.add, "AVG": torch.add, "PRODUCT": torch.mul, "MIN": torch.minimum, "MAX": torch.maximum},
    **{"BAND": torch.bitwise_and, "BOR": torch.bitwise_or, "BXOR": torch.bitwise_xor},
}


class Dice(random.Random):
    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def pick(self, *choices):
        return self.choice(choices)

    def weighted(self, weights: dict):
        return self.choices(list(weights), list(weights.values()))[0]


class Operand(NamedTuple):
    """A tensor of a rank, or some of its rows."""

    part: Part
    name: str
    rows: slice | None = None

    def __repr__(self) -> str:
        return f"{self.name}[{self.rows.start}:{self.rows.stop}]" if self.rows else self.name

    def narrow(self, start: int, length: int) -> Operand:
        return self._replace(rows=slice(start, start + length))

    def values(self) -> torch.Tensor:
        """What it holds before the call."""
        spec = self.part.tensors[self.name]
        return spec.view(spec.memory())[self.rows or ...]

    def expect(self, function: Callable, *arguments) -> None:
        """The call should write function(*arguments) here, and leave the memory around it alone."""
        spec, before = self.part.tensors[self.name], self.part.reference[self.name]

        def after() -> torch.Tensor:
            memory = before()
            target = spec.view(memory)[self.rows or ...]
            target.copy_(function(*arguments).reshape(target.shape))
            return memory.flatten()

        self.part.reference[self.name] = after


class Operands:
    """Ranks are those of the step's group here.

    Only a step that is `alone` in its program draws what Gloo often refuses, because a refusal hides the other steps.
    """

    def __init__(self, dice: Dice, step: Step, *, alone: bool) -> None:
        self.dice, self.step, self.alone = dice, step, alone
        self.members, self.parts = list(step.parts), list(step.parts.values())
        self.size, self.ranks = len(self.parts), range(len(self.parts))
        self.root = dice.choice(self.ranks)
        rare = ("complex64", "complex64", "complex128", "int16", "float8_e4m3fn")
        self.use(dice.choice(rare if alone and dice.chance(0.15) else (*FLOATS, *INTEGERS, "bool")))
        self.layouts = ["plain", "plain", "offset"]
        if dice.chance(0.4 if alone else 0.2):
            odd = ["transposed", "transposed", "strided", "rows", "channels_last", "expanded", "neg"]
            self.layouts = dice.pick([dice.choice(odd)], [dice.choice(odd), "plain"], odd + self.layouts)
        self.kinds = ["tensor"]
        if dice.chance(0.4 if alone else 0.2):
            kind = dice.pick("subclass", "wrapper", "async", *alone * ("requires_grad", "parameter", "inference"))
            self.kinds = dice.pick([kind], [kind, "tensor"])

    def use(self, dtype: str) -> None:
        """Sets the type, and draws a reduction that it has."""
        others = ["PRODUCT", "MIN", "MAX", *(["AVG"] if "float" in dtype else ["BAND", "BOR", "BXOR"])]
        self.dtype = dtype
        self.op = "SUM" if "complex" in dtype or self.dice.chance(0.5) else self.dice.choice(others)

    def contiguous(self) -> None:
        """For calls in which Gloo refuses other layouts, and leaves the other ranks waiting."""
        if not (self.alone and self.dice.chance(0.15)):
            self.layouts = list(CONTIGUOUS)

    def shape(self, least_axes: int = 0) -> tuple[int, ...]:
        dice = self.dice
        scale = dice.weighted({0: 5, 1: 78, 4 << 10: 10, 64 << 10: 6.8, 2 << 20: 0.2})
        axes = 4 if self.layouts[0] == "channels_last" else max(least_axes, dice.pick(0, 1, 1, 1, 2, 2, 2, 3, 4))
        shape = [dice.randint(1, 4) for _ in range(axes)]
        if scale != 1:
            shape = shape[1:]
            length = scale // getattr(torch, self.dtype).itemsize // torch.Size(shape).numel()
            shape.insert(dice.randint(0, len(shape)), length and length + dice.pick(-1, 0, 1, dice.randint(0, length)))
        return tuple(shape)

    def input(self, rank: int, shape: tuple[int, ...]) -> Operand:
        return self._tensor(rank, shape, self.dice.choice(self.layouts))

    def output(self, rank: int, shape: tuple[int, ...]) -> Operand:
        return self._tensor(rank, shape, self.dice.choice(self.layouts).replace("expanded", "plain"))

    def _tensor(self, rank: int, shape: tuple[int, ...], layout: str) -> Operand:
        part, kind = self.parts[rank], self.dice.choice(self.kinds)
        if layout == "channels_last" and len(shape) != 4:
            layout = "transposed"
        if layout == "neg" and not (self.dtype in FLOATS and self.alone):
            layout = "conj" if "complex" in self.dtype else "offset"
        # The dispatcher hands every backend a copy of such a view, so only a call that passes it by can be right.
        if layout in ("conj", "neg") and not set(self.kinds) <= {"tensor", "requires_grad", "parameter", "inference"}:
            layout = "offset"
        if kind == "requires_grad" and self.dtype not in FLOATS:
            kind = "tensor"
        if layout not in CONTIGUOUS:
            self.step.traits.add("layout")
        if layout in ("conj", "neg"):
            self.step.traits.update(("lazy", "no modes"))
        name = f"x{self.step.number}_{len(part.tensors)}"
        part.tensors[name] = spec = Spec(self.dice.randrange(PERIOD), shape, self.dtype, layout, kind)
        part.reference[name] = spec.memory
        return Operand(part, name)

    def reduced(self, operands: list[Operand]) -> torch.Tensor:
        result = functools.reduce(REDUCTIONS[self.op], [operand.values() for operand in operands])
        return result / self.size if self.op == "AVG" else result


def joined(operands: list[Operand]) -> torch.Tensor:
    return torch.cat([torch.atleast_1d(operand.values()) for operand in operands])
